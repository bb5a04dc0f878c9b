"""Tells a repeated start from one that reuses a run's id for other arguments.

The comparison here needs neither type hints nor a codec, so a node can make it. A caller that has the workflow's
definition makes a closer one: see kvstore.workflows.repeats.

Invariant: a start that is sent again never conflicts, so inputs count as the same if a hint could make them so.
Invariant: an input that the caller cannot decode came from another caller, and is never taken for a repetition.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

import msgspec

from kvstore.runs import envelope
from kvstore.runs.errors import RunConflict
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import Run, decode

COMPARISONS_MAX = 5_000  # of parts that are not equal as they stand. A node's event loop makes them
_JSON = (type(None), bool, int, float, str, list, tuple, dict)
_SPELLED = (Decimal, datetime, time, timedelta, UUID, bytes)  # JSON has several texts for one value
_UNREADABLE = (msgspec.MsgspecError, ArithmeticError, LookupError, TypeError, ValueError, RecursionError)


class OtherArguments(RunConflict):
    """The id belongs to a run that was started with other arguments."""

    reason = "other_arguments"


class First(NamedTuple):
    """The input with which a run was started."""

    data: bytes
    hintless: bool  # see `Run.noted`


Differ = Callable[[First, bytes], bool]


def keys_to_read(run_id: str) -> list[bytes]:
    """What `check_repeat` needs, from one moment."""
    keys = RunKeys(run_id)
    return [keys.record, keys.input, keys.zeroth_input]


def check_workflow(run: Run, existing: Run) -> None:
    """Raises RunConflict unless the existing run is one of the same workflow."""
    if existing.deleting:
        raise RunConflict(f"run {run.id!r} is partly deleted: delete it again before reusing its id")
    if existing.name != run.name:
        raise RunConflict(f"the id {run.id!r} belongs to a run of workflow {existing.name!r}, not {run.name!r}")


def check_repeat(run: Run, arguments: bytes, stored: Sequence[bytes | None], differ: Differ) -> Run:
    """Return the run whose `keys_to_read` hold `stored`. Raises RunConflict unless starting `run` repeats its start."""
    record, latest, zeroth = stored
    check_workflow(run, existing := decode(Run, record or b""))
    first = zeroth if existing.generation else latest  # workers before 0.7.0 do not keep it
    if first is not None and first != arguments and differ(First(first, existing.noted), arguments):
        raise OtherArguments(
            f"run {run.id!r} was started with other arguments: use another id, or reuse_id once that run has finished"
        )
    return existing


def undecodable() -> OtherArguments:
    return OtherArguments("the run may have other arguments: they cannot be read without the codec that stored them")


def differ_without_hints(first: First, arguments: bytes) -> bool:
    """JSON is compared as it was sent. A Python value differs from it only if no type hint could make them equal."""
    if first.data.startswith(envelope.SEALED):
        raise undecodable()
    with suppress(*_UNREADABLE):
        old, new = _arguments(first.data), _arguments(arguments)
        if first.hintless and len(old) != len(new):  # otherwise the rest may be defaults
            return True
        return not _Comparison().pairs(zip(old, new, strict=False), typed=not first.hintless)
    return False


class _Instance(msgspec.Struct, frozen=True):
    """A value whose class or digits were noted."""

    value: Any
    note: envelope.Note


def _arguments(data: bytes) -> Any:
    call = envelope.decode(*envelope.unpack(envelope.from_input(data)), _Instance)
    call = _open(call)[0]
    return _open(call["args"])[0] if isinstance(call, dict) else call


def _open(node: Any) -> tuple[Any, envelope.Note]:
    if not isinstance(node, _Instance):
        return node, envelope.Note()
    return (Decimal(node.note.digits), envelope.Note()) if node.note.digits else (node.value, node.note)


class _Comparison:
    """`typed` says that one side may be the stored form of a Python value, and the other side JSON for it."""

    def __init__(self) -> None:
        self._left = COMPARISONS_MAX

    def pairs(self, pairs: Iterable[tuple[Any, Any]], *, typed: bool) -> bool:
        return all(old == new or self._same(old, new, typed=typed) for old, new in pairs)

    def _same(self, old: Any, new: Any, *, typed: bool) -> bool:
        (old, old_note), (new, new_note) = _open(old), _open(new)
        self._spend(sum(len(one) for one in (old, new) if isinstance(one, list | tuple | dict | str | bytes)))
        if old_note.whole != new_note.whole:  # validators may have made one from the other
            return True
        typed = typed or bool(old_note.classes or new_note.classes)
        if isinstance(old, dict) and isinstance(new, dict):
            old, new = ({str(_open(key)[0]): one for key, one in side.items()} for side in (old, new))
            # A field may have a default, and a class may ignore a key.
            shared = old.keys() & new.keys() - (set(old_note.unset) & set(new_note.unset))
            return (typed or old.keys() == new.keys()) and self.pairs(((old[k], new[k]) for k in shared), typed=typed)
        if isinstance(old, list | tuple) and isinstance(new, list | tuple):
            if not typed:
                return len(old) == len(new) and self.pairs(zip(old, new, strict=True), typed=False)
            # A NamedTuple's last fields may have defaults, and a set has no order.
            begins = 0 < len(new) <= len(old) and self.pairs(zip(old, new, strict=False), typed=True)
            return begins or (self._within(new, old) and self._within(old, new))
        if old == new or (old != old and new != new):
            return True
        if not typed and type(old) in _JSON and type(new) in _JSON:
            return False
        containers = all(isinstance(one, list | tuple | dict) for one in (old, new))
        return containers or any(_spell_one_value(old, new, kind) for kind in _SPELLED)

    def _within(self, part: Sequence[Any], whole: Sequence[Any]) -> bool:
        members, wanted = set(map(repr, whole)), list(map(repr, part))
        self._spend(sum(map(len, [*members, *wanted])))
        others = (one for one, text in zip(part, wanted, strict=True) if text not in members)
        return all(any(self._same(one, other, typed=True) for other in whole) for one in others)

    def _spend(self, size: int) -> None:
        """Raises OverflowError once the comparison has taken too long."""
        self._left -= 1 + size // 200
        if self._left < 0:
            raise OverflowError


def _spell_one_value(old: Any, new: Any, kind: type) -> bool:
    with suppress(*_UNREADABLE):
        return bool(msgspec.convert(old, kind) == msgspec.convert(new, kind))
    return False
