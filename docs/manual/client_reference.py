"""The client reference: signatures and docstrings of what `kvstore.client` exports."""

import inspect
import re
from collections.abc import Iterator
from typing import Any, get_args

from kvstore import client
from kvstore.base.errors import CODES, REASONS, KVError
from kvstore.testing import LocalCluster

HEAD = """# Client reference

Generated from the signatures and docstrings of `kvstore.client`. Read [the client guide](client.md) first.
"""
METHODS_OF = (
    "Client",
    "SyncClient",
    "BatchBuilder",
    "Watch",
    "SyncWatch",
    "Transaction",
    "SyncTransaction",
    "Lease",
    "SyncLease",
    "Snapshot",
    "SyncSnapshot",
)
"""Classes listed first, in this order and with their methods."""
_ANNOTATION = re.compile(r"(: |-> )'([^']*)'")  # matches quoted annotations, but not quoted defaults

INTERNAL = frozenset({"follow_keyspaces"})  # methods that only workers use


def page() -> str:
    parts = [HEAD]
    for name in [*METHODS_OF, *(one for one in client.__all__ if one not in METHODS_OF)]:
        parts += _entry(name, getattr(client, name))
    parts.append("\n## In tests\n\nUse `kvstore.testing.LocalCluster` or the `kvstore_cluster` pytest fixture.\n")
    parts += _entry("LocalCluster", LocalCluster, methods=True, level="###")
    return "\n".join(parts)


def _entry(name: str, found: Any, *, methods: bool | None = None, level: str = "##") -> Iterator[str]:
    if not inspect.isclass(found):
        values = " or ".join(f"`{value!r}`" for value in get_args(found))
        yield f"\n{level} {name}\n\n{values or _text(found)}\n"
        return
    yield f"\n{level} {name}\n\n```python\n{name}{_signature(found)}\n```\n\n{_class_text(found)}\n"
    if not (name in METHODS_OF if methods is None else methods):
        return
    if "__init__" in vars(found):
        yield f"{_text(vars(found)['__init__'])}\n"
    for attribute, getter in inspect.getmembers(found, lambda one: isinstance(one, property)):
        if not attribute.startswith("_"):
            yield f"{level}# {name}.{attribute}\n\nA read-only attribute. {_text(getter)}\n"
    for method, function in inspect.getmembers(found, inspect.isroutine):
        if method.startswith("_") or method in INTERNAL or function.__qualname__.partition(".")[0] == "object":
            continue
        word = "async def" if inspect.iscoroutinefunction(function) else "def"
        yield f"{level}# {name}.{method}\n\n```python\n{word} {method}{_signature(function)}\n```\n"
        yield f"{_text(function)}\n"


def _signature(found: Any) -> str:
    """Format a signature without `self`, with one parameter per line if it is long."""
    try:
        signature = inspect.signature(found)
    except TypeError, ValueError:
        return "(...)"
    parameters = [one for one in signature.parameters.values() if one.name != "self"]
    text = _ANNOTATION.sub(r"\1\2", str(signature.replace(parameters=parameters)))
    if len(text) <= 90:
        return text
    inner, _, returns = text[1:].rpartition(")")
    depth, parts, current = 0, [], ""
    for letter in inner:
        depth += (letter in "[({") - (letter in "])}")
        if letter == "," and not depth:
            parts.append(current.strip())
            current = ""
        else:
            current += letter
    parts.append(current.strip())
    return "(\n" + "".join(f"    {part},\n" for part in parts) + f"){returns}"


def _class_text(found: type[Any]) -> str:
    """Return the class's own docstring, never an inherited one. For an error, also describe its code."""
    parts = [_text(found)] if vars(found).get("__doc__") else []
    if issubclass(found, KVError) and found is not KVError:
        info = REASONS.get(found.reason) or CODES[found.code]
        outcome = "failed" if info.definite else "unknown"
        parts.append(
            f"`{info.code.name}`: {info.meaning} {info.hint} Outcome: {outcome}, unless the error says otherwise."
        )
    return "\n\n".join(parts)


def _text(found: Any) -> str:
    return inspect.getdoc(found) or ""
