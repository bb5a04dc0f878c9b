"""Keeps a wait from taking a signal that is meant for another, whose class has the same fields.

Senders often use a class of their own for the same data, so another name alone is no reason to refuse a value.
"""

from collections.abc import Iterable
from typing import Any

from kvstore.workflows.errors import PayloadError
from kvstore.workflows.values import hints, snapshots
from kvstore.workflows.values.reader import TYPE_KEY, Noted


def check(value: Any, hint: Any, rivals: Iterable[Any], what: str) -> None:
    """Raises PayloadError if the value is meant for another wait. `rivals` are the hints of the concurrent ones."""
    shape, stated = hints.shape(hint), value.get(TYPE_KEY) if isinstance(value, dict) else None
    if isinstance(value, Noted) and value.note.package:
        names = value.note.classes
    elif isinstance(stated, str) and stated.isidentifier():
        names = (stated,)
    else:
        return
    if _mentions(hint, names):
        return
    wanted = shape.records[0].__name__
    if any(_mentions(one, names) for one in rivals) or (stated and _is_unrelated_class(stated, shape.records)):
        raise PayloadError(f"{what} was sent as {names[0]!r:.100}, and so cannot be read as {wanted}")


def _mentions(hint: Any, names: Iterable[str]) -> bool:
    """A generic model's name includes its type arguments."""
    own = {name.partition("[")[0] for name in hints.shape(hint).named}
    return any(name.partition("[")[0] in own for name in names)


def _is_unrelated_class(name: str, records: tuple[type, ...]) -> bool:
    """Other languages' libraries write the same key, so a name that this process does not know means nothing."""
    loaded = [one for one in snapshots.subclasses(object) if one.__name__ == name and hints.is_record(one)]
    return bool(loaded) and not any(issubclass(one, records) for one in loaded)
