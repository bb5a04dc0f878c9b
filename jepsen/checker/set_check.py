"""Classifies the elements of a grow-only set in one pass, to explain what went wrong.

An element is *known* once its add is acknowledged or a read has returned it.

    lost        known, but missing from the last read that started later
    stale       known, missing from a later read, then present again
    duplicated  present more than once in a read
    unexpected  read, but never added; `risen` if its add definitely failed
    unread      acknowledged, with no later read
    recovered   read, although the outcome of its add was unknown

Source: jepsen.checker/set-full.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from jepsen.checker.history import NEVER, History, Operation, Outcome, Value
from jepsen.checker.models.collections import elements
from jepsen.checker.narration import value_text

SHOWN_MAX = 10
"""Number of elements listed per category."""

Element = tuple[Value, Value]  # key of the set, element


@dataclass(slots=True)
class SetCounts:
    attempted: int = 0
    acknowledged: int = 0
    reads: int = 0
    lost: list[Element] = field(default_factory=list)
    stale: list[Element] = field(default_factory=list)
    duplicated: list[Element] = field(default_factory=list)
    unexpected: list[Element] = field(default_factory=list)
    risen: list[Element] = field(default_factory=list)
    unread: list[Element] = field(default_factory=list)
    recovered: list[Element] = field(default_factory=list)

    @property
    def valid(self) -> bool:
        """Validity under linearizable reads. A weaker guarantee may allow stale elements."""
        return not (self.lost or self.stale or self.duplicated or self.unexpected or self.risen)

    def numbers(self) -> dict[str, int]:
        found = {"attempted": self.attempted, "acknowledged": self.acknowledged, "reads": self.reads}
        return found | {name: len(getattr(self, name)) for name in WORST_FIRST}

    def lines(self) -> Iterator[str]:
        yield ", ".join(f"{count} {name}" for name, count in self.numbers().items())
        for name in WORST_FIRST[:5]:
            wrong: list[Element] = getattr(self, name)
            if wrong:
                more = f" and {len(wrong) - SHOWN_MAX} more" if len(wrong) > SHOWN_MAX else ""
                yield f"{name}: {', '.join(_text(one) for one in wrong[:SHOWN_MAX])}{more}"


WORST_FIRST = ("lost", "unexpected", "risen", "duplicated", "stale", "unread", "recovered")


def _text(element: Element) -> str:
    key, value = element
    return value_text(value) if key is None else f"{value_text(value)} of {value_text(key)}"


def count(history: History) -> SetCounts:
    """Classify over all keys. `add` takes an element and `read` returns a list; other operations are skipped."""
    counts = SetCounts()
    by_key: dict[Value, list[Operation]] = {}
    for one in history.operations:
        if one.f == "add" or (one.f == "read" and one.known and not one.silent):
            by_key.setdefault(one.key, []).append(one)
    for key, operations in by_key.items():
        _count_key(counts, key, operations)
    return counts


def _count_key(counts: SetCounts, key: Value, operations: list[Operation]) -> None:
    adds = [one for one in operations if one.f == "add"]
    reads = sorted((one for one in operations if one.f == "read"), key=lambda one: one.call)
    present = [elements(read) for read in reads]
    counts.attempted += len(adds)
    counts.reads += len(reads)
    acknowledged = {one.input: one.ret for one in reversed(adds) if one.known}
    counts.acknowledged += len(acknowledged)
    _count_reads(counts, key, adds, reads)
    known = dict(acknowledged)
    for read, there in zip(reads, present, strict=True):
        for element in there:
            known[element] = min(known.get(element, NEVER), read.ret)
    fates = _fates(known, reads, present)
    for element, (missed, seen) in fates.items():
        if missed > seen:
            counts.lost.append((key, element))
        elif missed >= 0:
            counts.stale.append((key, element))
    last_call = reads[-1].call if reads else -1
    counts.unread += [(key, element) for element, at in acknowledged.items() if at > last_call]


def _count_reads(counts: SetCounts, key: Value, adds: list[Operation], reads: list[Operation]) -> None:
    tried = {one.input for one in adds if one.outcome is not Outcome.FAILED}
    answered = {one.input for one in adds if one.known}
    failed = {one.input for one in adds} - tried
    seen: dict[Value, None] = {}  # in first-read order, for deterministic output
    twice: dict[Value, None] = {}
    for read in reads:
        assert isinstance(read.output, tuple | frozenset)
        seen |= dict.fromkeys(read.output)
        twice |= {element: None for element, times in Counter(read.output).items() if times > 1}
    counts.duplicated += [(key, element) for element in twice]
    for element in seen:
        if element in failed:
            counts.risen.append((key, element))
        elif element not in tried:
            counts.unexpected.append((key, element))
        elif element not in answered:
            counts.recovered.append((key, element))


def _fates(
    known: dict[Value, int], reads: list[Operation], present: list[frozenset[Value]]
) -> dict[Value, tuple[int, int]]:
    """Element -> numbers of the last read that wrongly lacked it and the last read that had it (or -1)."""
    fates = dict.fromkeys(known, (-1, -1))
    waiting = sorted(known.items(), key=lambda item: item[1], reverse=True)
    expected: set[Value] = set()
    for number, (read, there) in enumerate(zip(reads, present, strict=True)):
        while waiting and waiting[-1][1] < read.call:
            expected.add(waiting.pop()[0])
        for element in expected - there:
            fates[element] = (number, fates[element][1])
        for element in there:
            fates[element] = (fates[element][0], number)
    return fates
