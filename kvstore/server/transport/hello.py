"""The handshake that authenticates every peer connection.

    dialer                                   listener
      greeting (hello, purpose, nonce)  ->
                                        <-   greeting (hello, purpose, nonce)
      proof                             ->
                                        <-   proof

A proof is the HMAC-SHA-256 of the sender's role and both greetings, or empty without a secret. It cannot be replayed or
reflected. The dialer proves first, so connecting reveals nothing to guess secrets against. During rotation, a node
accepts several secrets and proves with the first.

Invariant: a connection is untrusted until `greet_as_dialer` or `greet_as_listener` returns.
Invariant: a rejection closes the connection with a `Fault`, which both sides log.
"""

import asyncio
import hashlib
import hmac
import secrets as random_source
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum

import aiohttp
import msgspec
from aiohttp import WSMsgType, web

from kvstore import __version__
from kvstore.base.limits import PEER_PROTOCOL
from kvstore.base.versions import PREVIOUS, ClusterVersion
from kvstore.server.config.cluster_secrets import accepts_unsigned, signing_secret
from kvstore.server.transport.protocol import PeerHello
from kvstore.wire.channel import Channel, ChannelClosed, TextMessage, as_channel

WebSocket = web.WebSocketResponse | aiohttp.ClientWebSocketResponse

NONCE_BYTES = 32
GREETING_BYTES_MAX = 2_048
_PROOF_BYTES = 32
_REASON_BYTES_MAX = 123  # a close frame holds 125 bytes, two of them are the code


class Purpose(StrEnum):
    RAFT = "raft"
    SNAPSHOT = "snapshot"
    GOSSIP = "gossip"


class Fault(IntEnum):
    """Why a connection is refused or ended; the numbers are WebSocket close codes: never reuse one."""

    CLUSTER_MISMATCH = 4001  # the peer belongs to another cluster
    NODE_MISMATCH = 4002  # another node answers at this address
    PROTOCOL_MISMATCH = 4003  # the peer speaks another version, or its release is too old
    SECRET_MISMATCH = 4004  # the proof matches no accepted secret
    OWN_NODE = 4005  # connected to itself, or to a node with a copy of its data directory
    MALFORMED = 4006  # not a hello, or not a frame
    TOO_SLOW = 4007  # the hello took too long
    WRONG_DIALER = 4008  # the other side knows this node and dials it itself
    BUSY = 4009  # too many connections
    REPLACED = 4010  # the same node has reconnected
    LEAVING = 4011  # the node is stopping, or has dropped this peer
    DUPLICATE_NAME = 4012  # two nodes have one name


class HelloError(Exception):
    """The connection is refused, here (`remote` False) or by the peer."""

    def __init__(self, fault: Fault, text: str, *, remote: bool = False) -> None:
        super().__init__(f"{fault.name}: {text}")
        self.fault = fault
        self.text = text
        self.remote = remote


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """This node's identity for the lifetime of the process."""

    cluster: str
    node: str
    name: str
    boot: str
    address: str = ""  # HOST:PORT, for diagnostics
    wall_ms: Callable[[], int] = field(default=lambda: 0, compare=False)  # the clock reported to peers
    # Decides which releases may connect. The default admits all, as gossip must: an outdated node finds out through it.
    cluster_version: ClusterVersion = field(default_factory=lambda: ClusterVersion(PREVIOUS), compare=False)


class _Version(msgspec.Struct, array_like=True):
    protocol: int


class _Greeting(msgspec.Struct, array_like=True):
    protocol: int
    cluster: str
    node: str
    to_node: str
    name: str
    boot: str
    purpose: Purpose
    nonce: bytes
    address: str = ""  # fields are only added here, with a default: older nodes skip them
    wall_ms: int = 0
    release: str = ""


_encode = msgspec.msgpack.Encoder().encode
_decode_version = msgspec.msgpack.Decoder(_Version).decode
_decode_greeting = msgspec.msgpack.Decoder(_Greeting).decode


def encode_greeting(hello: PeerHello, purpose: Purpose, nonce: bytes) -> bytes:
    return _encode(
        _Greeting(
            hello.protocol,
            hello.cluster,
            hello.node,
            hello.to_node,
            hello.name,
            hello.boot,
            purpose,
            nonce,
            hello.address,
            hello.wall_ms,
            hello.release,
        )
    )


def decode_greeting(data: bytes) -> tuple[PeerHello, Purpose]:
    """Decode and validate a peer's greeting. Raises HelloError."""
    if len(data) > GREETING_BYTES_MAX:
        raise HelloError(Fault.MALFORMED, f"the greeting is too large: {len(data)} bytes")
    try:
        version = _decode_version(data).protocol
        if version != PEER_PROTOCOL:
            raise HelloError(
                Fault.PROTOCOL_MISMATCH, f"unsupported protocol version {version}; this node uses {PEER_PROTOCOL}"
            )
        greeting = _decode_greeting(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise HelloError(Fault.MALFORMED, f"malformed greeting: {error}") from None
    if len(greeting.nonce) != NONCE_BYTES or not greeting.node or not greeting.boot:
        raise HelloError(Fault.MALFORMED, "the greeting lacks a valid nonce, node id or boot id")
    hello = PeerHello(
        cluster=greeting.cluster,
        node=greeting.node,
        to_node=greeting.to_node,
        name=greeting.name,
        boot=greeting.boot,
        protocol=greeting.protocol,
        address=greeting.address,
        wall_ms=greeting.wall_ms,
        release=greeting.release,
    )
    return hello, greeting.purpose


def check_hello(hello: PeerHello, identity: Identity, *, expected: str) -> None:
    """Check the peer's cluster and release, and both node ids. `expected` "" = any. Raises HelloError."""
    if hello.cluster != identity.cluster:
        raise HelloError(Fault.CLUSTER_MISMATCH, "the two nodes belong to different clusters")
    if hello.node == identity.node:
        raise HelloError(Fault.OWN_NODE, "both ends have the same node id")
    if hello.name == identity.name:
        # Include both addresses, since both sides log this fault.
        raise HelloError(
            Fault.DUPLICATE_NAME, f"{hello.name} is used by both {identity.address} and {hello.address}"[:100]
        )
    if expected and hello.node != expected:
        raise HelloError(Fault.NODE_MISMATCH, f"expected node {expected}, found {hello.node}"[:100])
    if hello.to_node and hello.to_node != identity.node:
        raise HelloError(Fault.NODE_MISMATCH, f"addressed to node {hello.to_node}, but this is {identity.node}"[:100])
    if not (version := identity.cluster_version).admits(hello.release):
        raise HelloError(
            Fault.PROTOCOL_MISMATCH,
            f"every member must run {version.required} or later (the cluster version is {version.text})",
        )


def prove(secret: bytes, role: bytes, dialer: bytes, listener: bytes) -> bytes:
    """`role` is b"dialer" or b"listener"; the others are the greetings' bytes. Empty for NO_SECRET."""
    if not secret:
        return b""
    mac = hmac.new(secret, digestmod=hashlib.sha256)
    for part in (b"kvstore peer hello", role, dialer, listener):
        mac.update(len(part).to_bytes(4, "big"))
        mac.update(part)
    return mac.digest()


def check_proof(proof: bytes, secrets: Sequence[bytes], role: bytes, dialer: bytes, listener: bytes) -> None:
    """Raises HelloError unless the proof fits one of the secrets, or is empty where none is required."""
    if not proof and accepts_unsigned(secrets):
        return
    if not secrets:
        raise HelloError(Fault.SECRET_MISMATCH, "the peer has a cluster secret, this node has none")
    if len(proof) != _PROOF_BYTES:
        raise HelloError(Fault.SECRET_MISMATCH, "the peer did not prove that it knows the cluster's secret")
    matches = [hmac.compare_digest(proof, prove(secret, role, dialer, listener)) for secret in secrets]
    if not any(matches):
        raise HelloError(Fault.SECRET_MISMATCH, "the peer has a different cluster secret")


async def greet_as_dialer(
    socket: Channel | WebSocket, identity: Identity, secrets: Sequence[bytes], *, node: str, purpose: Purpose
) -> PeerHello:
    """Run the dialer's handshake with `node` ("" = any). Raises HelloError, ConnectionError.

    The caller sets the timeout, and calls `refuse` on HelloError.
    """
    channel = as_channel(socket)
    mine = encode_greeting(_hello(identity, to_node=node), purpose, random_source.token_bytes(NONCE_BYTES))
    channel.send(mine)
    theirs = await _receive(channel)
    hello, answered = decode_greeting(theirs)
    check_hello(hello, identity, expected=node)
    if answered is not purpose:
        raise HelloError(Fault.MALFORMED, "the greeting is for a different connection type")
    channel.send(prove(signing_secret(secrets), b"dialer", mine, theirs))
    check_proof(await _receive(channel), secrets, b"listener", mine, theirs)
    return hello


async def greet_as_listener(
    socket: Channel | WebSocket,
    identity: Identity,
    secrets: Sequence[bytes],
    *,
    purpose: Purpose,
    admit: Callable[[PeerHello], None],
) -> PeerHello:
    """Run the listener's handshake. `admit` may reject an authenticated dialer by raising HelloError.

    Raises like `greet_as_dialer`.
    """
    channel = as_channel(socket)
    theirs = await _receive(channel)
    hello, asked = decode_greeting(theirs)
    check_hello(hello, identity, expected="")
    if asked is not purpose:
        raise HelloError(Fault.MALFORMED, "the greeting is for a different connection type")
    mine = encode_greeting(_hello(identity, to_node=hello.node), purpose, random_source.token_bytes(NONCE_BYTES))
    channel.send(mine)
    proof = await _receive(channel)
    check_proof(proof, secrets, b"dialer", theirs, mine)
    admit(hello)
    # A dialer that proved nothing gets no proof to test guesses against.
    channel.send(prove(signing_secret(secrets), b"listener", theirs, mine) if proof else b"")
    return hello


async def refuse(socket: Channel | WebSocket, fault: Fault, text: str, *, seconds_max: float) -> None:
    """Close with the fault's name for the peer to log, and wait a bounded time for its response."""
    reason = f"{fault.name}: {text}".encode()[:_REASON_BYTES_MAX].decode("utf-8", "ignore").encode()
    try:
        async with asyncio.timeout(seconds_max):
            await as_channel(socket).close(int(fault), reason)
    except TimeoutError:
        pass  # the peer is unresponsive; the caller aborts the connection anyway


def fault_of(message: aiohttp.WSMessage) -> HelloError | None:
    """The error in a close frame, or None if its code is not a Fault."""
    return _remote_fault(message.data, message.extra or "") if message.type is WSMsgType.CLOSE else None


def fault_of_closed(closed: ChannelClosed) -> HelloError | None:
    """The error that ended a channel, or None if it was simply lost."""
    if isinstance(closed, TextMessage):
        return HelloError(Fault.MALFORMED, "unexpected text message")
    return _remote_fault(closed.code or 0, closed.reason)


def _remote_fault(code: int, reason: str) -> HelloError | None:
    if code not in _FAULTS:
        return None
    fault = Fault(code)
    return HelloError(fault, reason.removeprefix(f"{fault.name}: "), remote=True)


_FAULTS = frozenset(int(fault) for fault in Fault)


def _hello(identity: Identity, *, to_node: str) -> PeerHello:
    return PeerHello(
        cluster=identity.cluster,
        node=identity.node,
        to_node=to_node,
        name=identity.name,
        boot=identity.boot,
        protocol=PEER_PROTOCOL,
        address=identity.address,
        wall_ms=identity.wall_ms(),
        release=__version__,
    )


async def _receive(channel: Channel) -> bytes:
    try:
        return await channel.receive()
    except ChannelClosed as closed:
        lost = "the peer closed the connection during the handshake"
        raise fault_of_closed(closed) or ConnectionResetError(lost) from None
