"""HTTP requests between nodes: bootstrap, join, and administrative operations for a remote leader.

If a cluster secret is set, each request carries an HMAC-SHA-256 of its timestamp, path and body. A second one
covers the length instead of the body, so that the receiver can verify it before reading.

Invariant: a receiver passes on only an admission, to the leader, and a `relay` (admin/peers/detours), so there are no
           loops.
"""

import base64
import hashlib
import hmac
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from io import BytesIO
from typing import Any

import aiohttp
import msgspec

from kvstore.base.clock import Clock
from kvstore.base.errors import Code, Invalid, KVError, Unauthenticated, Unavailable, error_type
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.rpc import AdminCall
from kvstore.server.config.cluster_secrets import accepts_unsigned, signing_secret
from kvstore.server.meta.bootstrap import ASK_SECONDS, FoundingState
from kvstore.server.meta.members import MemberRecord, Records
from kvstore.server.meta.replacement import ReplacementAnswer
from kvstore.server.transport.crash_detection import Reach, probe
from kvstore.server.transport.peer_dialer import PLAINTEXT, PeerDialer

FOUNDING_PATH = "/v1/peer/founding"
ADMIN_PATH = "/v1/peer/admin"
AUTH_HEADER = "X-Kvstore-Auth"
LENGTH_AUTH_HEADER = "X-Kvstore-Length-Auth"
AUTH_AGE_MS_MAX = 30_000
CONNECT_SECONDS = 1.0  # for TCP and TLS, besides a request's own limit: a short limit must not keep a slow link closed


_SIGNATURE = re.compile(r"([0-9]{1,15})\.[0-9a-f]{64}")


def encode_records(records: Records) -> str:
    return base64.b64encode(msgspec.msgpack.encode(records)).decode()


def sign(secret: bytes, *, stamp_ms: int, path: str, body: bytes) -> str:
    """Return the value for AUTH_HEADER."""
    mac = hmac.new(secret, b"%d\n%s\n" % (stamp_ms, path.encode()) + body, hashlib.sha256)
    return f"{stamp_ms}.{mac.hexdigest()}"


def check_signature(secrets: Sequence[bytes], value: str, *, now_ms: int, path: str, body: bytes) -> None:
    """Accept a signature by any of the secrets, or none if none is required. Raises Unauthenticated."""
    if not secrets or (not value and accepts_unsigned(secrets)):
        return
    stamp = _recent_stamp(value, now_ms)
    signed = [sign(secret, stamp_ms=stamp, path=path, body=body) for secret in secrets]
    if not any([hmac.compare_digest(value, one) for one in signed]):
        raise Unauthenticated("signed with another cluster secret; check --cluster-secret-file")


def check_headers(secrets: Sequence[bytes], headers: Mapping[str, str], *, now_ms: int, path: str) -> None:
    """Check a request before its body is read. Raises Unauthenticated."""
    if not accepts_unsigned(secrets):
        signed = f"{path} {headers.get('Content-Length')}"
        check_signature(secrets, headers.get(LENGTH_AUTH_HEADER, ""), now_ms=now_ms, path=signed, body=b"")


def _recent_stamp(value: str, now_ms: int) -> int:
    shape = _SIGNATURE.fullmatch(value)
    stamp = 0 if shape is None else int(shape.group(1))
    if abs(now_ms - stamp) > AUTH_AGE_MS_MAX:
        raise Unauthenticated(
            "not signed with the cluster secret, or too old; check --cluster-secret-file, --secret-mode and the clocks"
        )
    return stamp


class NoAnswer(Unavailable):
    """As opposed to the peer's own refusal."""


class PeerClient:
    """Client for the peer API. Methods raise the peer's KVError, or Unavailable if there is no reply.

    A missing reply is definite only if no connection was made.
    """

    def __init__(
        self, *, secrets: Sequence[bytes], clock: Clock, dialer: PeerDialer = PLAINTEXT, timeout_scale: float = 1.0
    ) -> None:
        self._timeout_scale = timeout_scale
        self._dialer = dialer
        self._secrets = tuple(secrets)
        self._clock = clock
        self._session: aiohttp.ClientSession | None = None
        self._closed = False
        # See admin/peers/detours.
        self.deliver: Callable[[str, AdminCall[Any], float], Awaitable[dict[str, Any]]] | None = None

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Sign future requests with the first secret."""
        self._secrets = tuple(secrets)

    async def founding(self, address: str) -> FoundingState:
        answer = await self._request(address, "GET", FOUNDING_PATH, b"", seconds=ASK_SECONDS)
        try:
            return msgspec.convert(answer, FoundingState)
        except msgspec.ValidationError as error:
            raise Unavailable(f"malformed reply from {address}: {error}") from None

    async def is_listening(self, address: str, *, seconds: float) -> bool:
        """Whether a connection is accepted, which the system does even for a frozen process."""
        return await probe(address, seconds_max=seconds) is Reach.OPEN

    async def join(self, address: str, *, name: str, node_id: str, own_address: str, labels: Mapping[str, str]) -> str:
        call = calls.admit(name=name, node_id=node_id, address=own_address, labels=dict(labels))
        cluster = (await self.admin(address, call)).cluster
        if not cluster:
            raise Unavailable(f"the reply from {address} has no cluster id")
        return cluster

    async def replace_member(
        self, address: str, *, cluster: str, former: str, member: MemberRecord, dry_run: bool
    ) -> ReplacementAnswer:
        call = calls.admit_replacement(cluster=cluster, former=former, member=member, dry_run=dry_run)
        return await self.admin(address, call)

    async def admin[R](self, address: str, call: AdminCall[R], *, seconds: float | None = None) -> R:
        """Run the call on the node at `address`, which must be responsible for it. `seconds` overrides its limit."""
        seconds = call.operation.seconds if seconds is None else seconds
        if self.deliver is not None:
            return call.decode_reply(await self.deliver(address, call, seconds))
        return call.decode_reply(await self.ask(address, call.operation.name, call.arguments, seconds))

    async def ask(self, address: str, operation: str, arguments: Mapping[str, Any], seconds: float) -> dict[str, Any]:
        """One direct request, in JSON values."""
        body = msgspec.json.encode({"operation": operation, "arguments": arguments})
        return await self._request(address, "POST", ADMIN_PATH, body, seconds=seconds)

    async def records(self, address: str) -> Records:
        """Fetch the member records from a node that has a meta replica."""
        answer = await self.admin(address, calls.records())
        try:
            return msgspec.msgpack.decode(base64.b64decode(answer.records), type=Records)
        except (ValueError, msgspec.DecodeError) as error:
            raise Unavailable(f"malformed reply from {address}: {error}") from None

    async def _request(self, address: str, method: str, path: str, body: bytes, *, seconds: float) -> dict[str, Any]:
        assert seconds > 0, "aiohttp treats 0 as no timeout"
        seconds *= self._timeout_scale
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        if secret := signing_secret(self._secrets):
            now_ms = self._clock.wall_ms()
            headers[AUTH_HEADER] = sign(secret, stamp_ms=now_ms, path=path, body=body)
            headers[LENGTH_AUTH_HEADER] = sign(secret, stamp_ms=now_ms, path=f"{path} {len(body)}", body=b"")
        try:
            status, data = await self.send(address, method, path, body, headers=headers, seconds=seconds)
            answer = msgspec.json.decode(data)
        except (TimeoutError, OSError, aiohttp.ClientError, msgspec.DecodeError, UnicodeDecodeError) as error:
            unsent = isinstance(error, aiohttp.ClientConnectorError | ConnectionRefusedError)
            cause = str(error) or type(error).__name__
            raise NoAnswer(f"no answer from {address}: {cause}", definite=unsent) from None
        if status >= 400:
            raise _error_of(answer)
        if not isinstance(answer, dict):
            raise Unavailable(f"malformed reply from {address}", definite=False)
        return answer

    async def send(
        self, address: str, method: str, path: str, body: bytes, *, headers: Mapping[str, str], seconds: float
    ) -> tuple[int, bytes]:
        """(status, body). Raises TimeoutError, OSError, aiohttp.ClientError."""
        if self._closed:
            raise ConnectionError("this node is shutting down")  # a new session would never be closed
        if self._session is None:
            # An operator step can hold a connection for a whole snapshot, so aiohttp's default limit of 100 could block
            # all other requests. Callers bound their own concurrency.
            connector = self._dialer.connector(limit=0)
            self._session = aiohttp.ClientSession(connector=connector, auto_decompress=False)
        connect = CONNECT_SECONDS * self._timeout_scale
        async with self._session.request(
            method,
            self._dialer.url(address, path),
            ssl=self._dialer.ssl,
            data=BytesIO(body) if method == "POST" else None,  # aiohttp sends a stream in chunks
            headers=headers,
            timeout=aiohttp.ClientTimeout(total=connect + seconds, connect=max(connect, seconds), sock_read=seconds),
        ) as response:
            return response.status, await response.read()

    async def close(self) -> None:
        self._closed = True
        if self._session is not None:
            await self._session.close()


def _error_of(answer: Any) -> KVError:
    """Convert a problem document to an exception."""
    if not isinstance(answer, dict):
        return Unavailable("the peer returned an error without a problem document", definite=False)
    message = str(answer.get("detail") or answer.get("title") or "")
    definite = False if answer.get("definite") is False else None
    try:
        return error_type(Code[str(answer.get("code"))], str(answer.get("reason")))(message, definite=definite)
    except KeyError:
        return Invalid(message, definite=definite)
