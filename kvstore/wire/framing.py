"""Plain framing: length-prefixed messages in place of WebSocket frames, without I/O (docs/internals/peers.md).

The dialer offers it in the WebSocket handshake, as a hop-by-hop header. An HTTP proxy drops the offer,
so the connection stays a WebSocket. The dialer sends first, once it has read the response.
"""

import struct
from collections.abc import Mapping
from urllib.parse import quote

FRAMING_HEADER = "Kv-Framing"
KEYSPACE_HEADER = "Kv-Keyspace"  # whose share of the node's connections a client's stream takes
PLAIN = "plain"
OFFER = {"Connection": f"Upgrade, {FRAMING_HEADER}", FRAMING_HEADER: PLAIN}

HEAD = struct.Struct(">BI")  # kind, payload length
HEAD_BYTES = HEAD.size
MESSAGE, PING, PONG, CLOSE = range(4)
CONTROL_BYTES_MAX = 125  # the payload of every kind but MESSAGE


def naming(keyspace: str) -> dict[str, str]:
    return {KEYSPACE_HEADER: quote(keyspace, errors="replace")}


def offered(request_headers: Mapping[str, str]) -> bool:
    """Some proxies replace `Connection` but forward the headers that it lists, so both must be present."""
    options = request_headers.get("Connection", "").lower().split(",")
    return request_headers.get(FRAMING_HEADER) == PLAIN and FRAMING_HEADER.lower() in map(str.strip, options)


def accepted(response_headers: Mapping[str, str]) -> bool:
    return response_headers.get(FRAMING_HEADER) == PLAIN


def framed(kind: int, payload: bytes = b"") -> bytes:
    return HEAD.pack(kind, len(payload)) + payload
