"""Response encodings: JSON, MessagePack or raw bytes.

In JSON, bytes go in `name` if they are valid UTF-8 and in `name_base64` otherwise. MessagePack uses binary strings
under `name`.

Invariant: exactly one of `name` and `name_base64` is present, so decoding is unambiguous.
"""

from base64 import b64encode
from enum import StrEnum
from functools import lru_cache
from typing import Any, cast

import msgpack
import msgspec
from aiohttp import web

from kvstore.base import documents
from kvstore.base.shards import Route
from kvstore.operations import Found, Item

_encode_json = msgspec.json.Encoder().encode


def encode_msgpack(body: Any) -> bytes:
    """A schemaless document as MessagePack. Structs, dataclasses and sets in it take the same shape as in JSON."""
    packed: bytes = msgpack.packb(body, default=_to_builtins)
    return packed


def _to_builtins(value: object) -> Any:
    return msgspec.to_builtins(value, builtin_types=(bytes,))


class Format(StrEnum):
    RAW = "application/octet-stream"
    JSON = "application/json"
    MSGPACK = "application/msgpack"


_NAMES: dict[str, Format] = {
    "application/octet-stream": Format.RAW,
    "application/json": Format.JSON,
    "application/msgpack": Format.MSGPACK,
    "application/x-msgpack": Format.MSGPACK,
    "application/vnd.msgpack": Format.MSGPACK,
}

VALUE_FORMATS = (Format.RAW, Format.JSON, Format.MSGPACK)
DOCUMENT_FORMATS = (Format.JSON, Format.MSGPACK)


@lru_cache(maxsize=256)
def negotiate(accept: str, offered: tuple[Format, ...]) -> Format:
    """The offered format that Accept prefers, or the first if none matches (RFC 9110, 12.5.1)."""
    best, best_quality = offered[0], 0.0
    for part in accept.split(","):
        name, *parameters = part.split(";")
        media = name.strip().lower()
        format_ = offered[0] if media in ("*/*", "application/*") else _NAMES.get(media)
        if format_ not in offered:
            continue
        quality = _quality(parameters)
        if quality > best_quality:
            best, best_quality = format_, quality
    return best


def _quality(parameters: list[str]) -> float:
    for parameter in parameters:
        name, _, value = parameter.partition("=")
        if name.strip().lower() == "q":
            try:
                return min(max(float(value.strip()), 0.0), 1.0)
            except ValueError:
                return 0.0
    return 1.0


def format_of(request: web.Request, offered: tuple[Format, ...] = DOCUMENT_FORMATS) -> Format:
    accept = request.headers.get("Accept")
    return offered[0] if accept is None or accept == "*/*" else negotiate(accept, offered)


def document(request: web.Request, body: Any, *, etag: int = 0, status: int = 200) -> web.Response:
    """Encode `body` in the negotiated format. An `etag` of 0 omits the header."""
    format_ = format_of(request)
    encode = _encode_json if format_ is Format.JSON else encode_msgpack
    return web.Response(status=status, body=encode(body), headers=headers_of(format_, etag))


def headers_of(format_: Format, etag: int) -> dict[str, str]:
    return {"Content-Type": format_.value, "ETag": f'"{etag}"'} if etag else {"Content-Type": format_.value}


def bytes_field(name: str, data: bytes) -> dict[str, str]:
    """`{name: text}` for UTF-8, else `{name_base64: ...}`."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": b64encode(data).decode()}


def found_json(found: Found) -> dict[str, Any]:
    return {
        **bytes_field("value", found.value),
        "mod_revision": found.mod_revision,
        "create_revision": found.create_revision,
        "version": found.version,
    }


def found_msgpack(found: Found) -> dict[str, Any]:
    return {
        "value": found.value,
        "mod_revision": found.mod_revision,
        "create_revision": found.create_revision,
        "version": found.version,
    }


def item_json(item: Item) -> dict[str, Any]:
    return {
        **bytes_field("key", item.key),
        **bytes_field("value", item.value),
        "mod_revision": item.mod_revision,
        "create_revision": item.create_revision,
        "version": item.version,
    }


def item_msgpack(item: Item) -> dict[str, Any]:
    return {
        "key": item.key,
        "value": item.value,
        "mod_revision": item.mod_revision,
        "create_revision": item.create_revision,
        "version": item.version,
    }


def route_json(route: Route) -> dict[str, Any]:
    """A route in an error. It has the keyspace's number, where GET /v1/routes has its name."""
    return {**route_document(route, ""), "keyspace": route.keyspace}


def route_document(route: Route, keyspace: str) -> documents.Route:
    bounds = cast(documents.RouteBounds, bytes_field("start", route.start) | bytes_field("end", route.end))
    return {
        "id": route.id,
        "keyspace": keyspace,
        **bounds,
        "epoch": {"version": route.version, "conf": route.conf},
        "term": route.term,
        "leader": route.leader,
        "address": route.address,
        "replicas": [
            {"node": node, "address": address, "role": "voter" if role == 1 else "learner"}
            for node, address, role in route.replicas
        ],
    }
