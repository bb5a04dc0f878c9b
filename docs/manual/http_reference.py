"""The HTTP reference: every operation of the OpenAPI document, as a page."""

from collections.abc import Iterator
from typing import Any

from kvstore.base.limits import Limits
from kvstore.server.api.openapi import openapi_document

Json = dict[str, Any]
HEAD = """# HTTP reference

Generated from the OpenAPI document that each node serves at `/openapi.json`. The [HTTP API](http.md) page explains
conditions, retries and forwarding.
"""


def page() -> str:
    document = openapi_document(Limits())
    by_tag: dict[str, list[str]] = {}
    for path, item in document["paths"].items():
        shared = item.get("parameters", [])
        for method, operation in item.items():
            if method in ("parameters", "summary", "description"):
                continue
            tag = (operation.get("tags") or ["other"])[0]
            text = "\n".join(_operation(document, method, path, operation, shared))
            by_tag.setdefault(tag, []).append(text)
    parts = [f"\n## {tag.capitalize()}\n\n" + "\n".join(texts) for tag, texts in by_tag.items()]
    return HEAD + "".join(parts) + _schemas(document)


def _resolve(document: Json, node: Json) -> Json:
    while "$ref" in node:
        found: Any = document
        for part in node["$ref"].removeprefix("#/").split("/"):
            found = found[part]
        node = found
    return node


def _cell(text: Any) -> str:
    return " ".join(str(text).split()).replace("|", "\\|")


def _operation(document: Json, method: str, path: str, operation: Json, shared: list[Json]) -> Iterator[str]:
    yield f"### {method.upper()} {path}\n"
    for field in ("summary", "description"):
        if operation.get(field):
            yield f"{operation[field]}\n"
    parameters = [_resolve(document, one) for one in [*shared, *operation.get("parameters", [])]]
    if parameters:
        yield "| Parameter | In | Type | Description |\n|---|---|---|---|"
        for one in parameters:
            name = f"`{one['name']}`" + (" (required)" if one.get("required") and one["in"] != "path" else "")
            kind = _cell(_kind(document, one.get("schema", {})))
            yield f"| {name} | {one['in']} | {kind} | {_cell(one.get('description', ''))} |"
        yield ""
    body = operation.get("requestBody")
    if body is not None:
        kinds = ", ".join(
            f"`{media}`: {_kind(document, one.get('schema', {}))}"
            for media, one in _resolve(document, body)["content"].items()
        )
        yield f"**Body**: {kinds}\n"
    yield "| Status | Description | Body |\n|---|---|---|"
    for status, response in operation["responses"].items():
        found = _resolve(document, response)
        bodies = {_kind(document, one.get("schema", {})) for one in found.get("content", {}).values()}
        yield f"| {status} | {_cell(found.get('description', ''))} | {_cell(', '.join(sorted(bodies)))} |"
    yield ""


def _kind(document: Json, schema: Json) -> str:
    """Describe a schema's type briefly, linking to named schemas."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    for combinator in ("oneOf", "anyOf"):
        if combinator in schema:
            return " or ".join(dict.fromkeys(_kind(document, one) for one in schema[combinator]))
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    kind = schema.get("type", "any")
    if kind == "array":
        return f"list of {_kind(document, schema.get('items', {}))}"
    return " or ".join(kind) if isinstance(kind, list) else str(kind)


def _schemas(document: Json) -> str:
    parts = ["\n## Schemas\n"]
    for name, schema in document["components"]["schemas"].items():
        parts.append(f"### {name}\n")
        if schema.get("description"):
            parts.append(f"{schema['description']}\n")
        properties = schema.get("properties")
        if not properties:
            parts.append(f"{_kind(document, schema)}\n")
            continue
        parts.append("| Field | Type | Description |\n|---|---|---|")
        for field, described in properties.items():
            suffix = "" if field in schema.get("required", ()) else " (optional)"
            text = _cell(described.get("description", ""))
            parts.append(f"| `{field}`{suffix} | {_cell(_kind(document, described))} | {text} |")
        parts.append("")
    return "\n".join(parts)
