"""What operators there were, kept in the meta group's records: so that the next driver can tell of its predecessor's.

A ring of records in the system keyspace, `operators/000` and so on, one an operator. An operator is written when it has
begun and when it has ended, all that is new in one batch at most each SAVE_SECONDS; one that begins and ends in between
is written once. That is about half a kilobyte an operator, beside the data that it moves.

It is for people only: a driver decides by what it observes, and what was under way it finds in the shards. What a
driver could not write in its last moments is lost; an operator of which no end was written is told as abandoned.

Invariant: the records are bounded: SLOTS of them, each a few texts of at most TEXT_MAX.
Invariant: what was written and not confirmed is written again.
Called by: driver, office.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import msgspec

from kvstore.base.operations import Put
from kvstore.meta.members import all_items
from kvstore.placement.model.operators import Operator, State
from kvstore.state.shard import ShardState

SLOTS = 250
SAVE_SECONDS = 2.0
SAVED_MAX = 100  # in one batch
EVENTS_MAX = 12  # of an operator's history that are kept, the last ones
TEXT_MAX = 300  # characters of a reason, an error, an event
PREFIX = b"operators/"
PREFIX_END = b"operators0"

ABANDONED = "abandoned"
ABANDONED_WHY = "its placement driver stopped or lost leadership before recording a result; remaining work is replanned"


class _Record(msgspec.Struct, array_like=True, frozen=True):
    sequence: int  # its slot is the rest of it
    began_ms: int  # wall clock of the driver then
    row: dict[str, Any]  # as PlacementDriver.describe tells it


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Record).decode


@dataclass(slots=True)
class History:
    """Of one driver: what it has found, and what it has still to write. `wall_ms` is for ages that people read."""

    wall_ms: Callable[[], int] = lambda: 0
    found: dict[int, bytes] = field(default_factory=dict)  # of the drivers before, by sequence: as they were written
    _sequence: int = 0  # of the next operator
    _pending: dict[int, Operator] = field(default_factory=dict)  # by id: begun or ended since they were confirmed
    _sequences: dict[int, int] = field(default_factory=dict)  # of those that run, or are pending

    @classmethod
    def read(cls, state: ShardState, wall_ms: Callable[[], int]) -> History:
        """As the meta group's state holds it here. What can't be read (of a later version, say) is left out."""
        found = {}
        for item in all_items(state, PREFIX, PREFIX_END):
            with contextlib.suppress(msgspec.DecodeError):
                found[_decode(item.value).sequence] = item.value
        return cls(wall_ms, dict(sorted(found.items())), max(found, default=-1) + 1)

    def rows(self, count: int = SLOTS) -> list[dict[str, Any]]:
        """The last operators of the drivers before, as `PlacementDriver.describe` tells them."""
        now = self.wall_ms()
        return [_inherited(_decode(record), now) for record in islice(reversed(self.found.values()), count)]

    def note(self, operator: Operator) -> None:
        """It has begun, or ended."""
        self._pending[operator.id] = operator
        if operator.id not in self._sequences:
            self._sequences[operator.id] = self._sequence
            self._sequence += 1
        if len(self._pending) > SLOTS:  # nothing can be written for long: its slot is somebody else's by now
            oldest = next(iter(self._pending))
            del self._pending[oldest]

    def news(self, describe: Callable[[Operator], dict[str, Any]]) -> tuple[list[Put], dict[int, State]]:
        """What is to be written, and of which operators in which state: for `confirmed`."""
        writes: list[Put] = []
        states: dict[int, State] = {}
        for operator in list(self._pending.values())[:SAVED_MAX]:
            row, sequence = describe(operator), self._sequences[operator.id]
            began_ms = self.wall_ms() - round(row["age_seconds"] * 1_000)
            writes.append(
                Put(0, PREFIX + b"%03d" % (sequence % SLOTS), _encode(_Record(sequence, began_ms, _cut(row))))
            )
            states[operator.id] = operator.state
        return writes, states

    def confirmed(self, states: Mapping[int, State]) -> None:
        """What `news` gave is committed."""
        for number, state in states.items():
            operator = self._pending.get(number)
            if operator is not None and operator.state == state:
                del self._pending[number]
                if state != State.RUNNING:
                    del self._sequences[number]
        self.found = {at: record for at, record in self.found.items() if at >= self._sequence - SLOTS}


def _inherited(record: _Record, now_ms: int) -> dict[str, Any]:
    row = record.row | {"age_seconds": round(max(0, now_ms - record.began_ms) / 1_000, 1)}
    if row.get("state") == State.RUNNING.value:
        row |= {"state": ABANDONED, "error": ABANDONED_WHY}
    return row


def _cut(row: dict[str, Any]) -> dict[str, Any]:
    """Bounded in size; plans have few steps."""
    events = [event | {"event": event["event"][:TEXT_MAX]} for event in row["history"][-EVENTS_MAX:]]
    return row | {"reason": row["reason"][:TEXT_MAX], "error": row["error"][:TEXT_MAX], "history": events}
