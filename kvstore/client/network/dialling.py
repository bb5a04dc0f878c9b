"""The handshake with a node, and what earlier connections to it say about the next attempt."""

import random

from kvstore import __version__
from kvstore.base.errors import Code, KVError
from kvstore.base.limits import STREAM_PROTOCOL
from kvstore.client.connection import Connection, ConnectionLost
from kvstore.client.retry import error_of
from kvstore.wire.stream import Hello, Refused, Welcome, decode_replies, encode

DIAL_SECONDS = 1.5  # includes the handshakes
DIAL_SECONDS_MAX = 6.0  # after timeouts: when many clients connect at once, abandoned TLS handshakes add load
DIAL_PATIENCE_SECONDS = 0.25  # operations wait this long for a connection before they try another node
RECONNECT_SECONDS_MIN = 0.02
RECONNECT_SECONDS_MAX = 1.0


class DialHistory:
    """Only an answer ends a series of failures, so a node that accepts connections and drops them is backed off too."""

    def __init__(self, rng: random.Random) -> None:
        self.failures = 0  # since the last answer
        self.error: KVError | None = None  # of the last failure
        self.last_failed = False  # the last attempt opened no connection
        self.was_slow = False  # an attempt has exceeded DIAL_PATIENCE_SECONDS
        self.retry_at = 0.0  # loop time
        self.timeout_seconds = DIAL_SECONDS  # doubles with each timeout, until a connection opens
        self.connect_seconds = 0.0  # what the last successful attempt took
        self._rng = rng

    def on_slow(self) -> None:
        self.was_slow = True

    def on_timeout(self) -> float:
        """Return the seconds that the attempt was given."""
        waited, self.timeout_seconds = self.timeout_seconds, min(2 * self.timeout_seconds, DIAL_SECONDS_MAX)
        return waited

    def on_open(self, seconds: float) -> None:
        self.connect_seconds = seconds
        self.last_failed = False
        self.timeout_seconds = DIAL_SECONDS

    def on_answer(self) -> None:
        self.failures = 0

    def on_failure(self, error: KVError, now: float, *, connecting: bool) -> None:
        self.last_failed = connecting
        self.error = error
        pause = min(RECONNECT_SECONDS_MIN * 2.0 ** min(self.failures, 10), RECONNECT_SECONDS_MAX)
        self.failures += 1
        self.retry_at = now + pause * self._rng.uniform(0.5, 1.0)

    def forget_attempt(self) -> None:
        """Count the node as untried. The backoff remains."""
        self.last_failed = False


async def greet(connection: Connection) -> Welcome:
    """Raises ConnectionLost, Invalid or one of DENIALS."""
    await connection.send(encode([Hello(STREAM_PROTOCOL, f"kvstore-python/{__version__}")]))
    replies = decode_replies(await connection.receive())
    for reply in replies:
        if type(reply) is Refused:
            if reply.code in (Code.UNAUTHENTICATED, Code.FORBIDDEN):
                raise error_of(reply.code, reply.message, definite=True)
            raise ConnectionLost(f"the node rejected the handshake: {reply.message}")
    if len(replies) != 1 or type(replies[0]) is not Welcome:
        raise ConnectionLost("the node's first message was not a Welcome frame")
    welcome = replies[0]
    if welcome.protocol != STREAM_PROTOCOL:
        raise ConnectionLost(f"the node speaks protocol {welcome.protocol}, this client {STREAM_PROTOCOL}")
    return welcome
