"""Stores the operator history in the meta group, so that a new driver can list its predecessors' operators.

The records form a ring (`operators/000` and up) with one record of about 500 bytes per operator. An operator is saved
when it starts and when it finishes, in at most one batch per SAVE_SECONDS; a short one is saved only once.

The history is only for display; scheduling never reads it. A driver's last updates may be lost, and an operator with no
recorded result is listed as abandoned.

Invariant: there are at most SLOTS records, each with a few texts of at most TEXT_MAX characters.
Invariant: an unconfirmed write is repeated.
Called by: driver, service.
"""

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import islice

import msgspec

from kvstore.base import documents
from kvstore.operations import Put
from kvstore.server.meta.members import all_items
from kvstore.server.placement.model.operators import Operator, State
from kvstore.server.state.shard import ShardState

SLOTS = 250
SAVE_SECONDS = 2.0
SAVED_MAX = 100  # in one batch
EVENTS_MAX = 12  # most recent events kept per operator
TEXT_MAX = 300  # characters per reason, error or event
PREFIX = b"operators/"
PREFIX_END = b"operators0"

ABANDONED = "abandoned"
ABANDONED_WHY = "its placement driver stopped or lost leadership before recording a result; remaining work is replanned"


class _Record(msgspec.Struct, array_like=True, frozen=True):
    sequence: int  # the slot is sequence % SLOTS
    began_ms: int  # on the driver's wall clock
    row: documents.Operator


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Record).decode


@dataclass(slots=True)
class History:
    """A driver's inherited records and unsaved updates. `wall_ms` is used only for displayed ages."""

    wall_ms: Callable[[], int] = lambda: 0
    found: dict[int, bytes] = field(default_factory=dict)  # encoded records of earlier drivers, by sequence
    _sequence: int = 0  # of the next operator
    _pending: dict[int, Operator] = field(default_factory=dict)  # operators with unsaved changes, by id
    _sequences: dict[int, int] = field(default_factory=dict)  # by id, for running and pending operators

    @classmethod
    def read(cls, state: ShardState, wall_ms: Callable[[], int]) -> History:
        """Load the history from the local meta replica, skipping unreadable records such as a later version's."""
        found = {}
        for item in all_items(state, PREFIX, PREFIX_END):
            with contextlib.suppress(msgspec.DecodeError):
                found[_decode(item.value).sequence] = item.value
        return cls(wall_ms, dict(sorted(found.items())), max(found, default=-1) + 1)

    def rows(self, count: int = SLOTS) -> list[documents.Operator]:
        """Return the latest operators of earlier drivers, in the format of `PlacementDriver.describe`."""
        now = self.wall_ms()
        return [_inherited(_decode(record), now) for record in islice(reversed(self.found.values()), count)]

    def note(self, operator: Operator) -> None:
        """Queue an operator that has started or finished for saving."""
        self._pending[operator.id] = operator
        if operator.id not in self._sequences:
            self._sequences[operator.id] = self._sequence
            self._sequence += 1
        if len(self._pending) > SLOTS:  # saving is so far behind that the oldest slot has been reassigned
            oldest = next(iter(self._pending))
            del self._pending[oldest]

    def pending_writes(self, describe: Callable[[Operator], documents.Operator]) -> tuple[list[Put], dict[int, State]]:
        """Return the next batch of writes, and the operator states to pass to `confirmed`."""
        writes: list[Put] = []
        states: dict[int, State] = {}
        for operator in list(self._pending.values())[:SAVED_MAX]:
            row, sequence = describe(operator), self._sequences[operator.id]
            began_ms = self.wall_ms() - round(row["age_seconds"] * 1_000)
            writes.append(
                Put(0, PREFIX + b"%03d" % (sequence % SLOTS), _encode(_Record(sequence, began_ms, _truncate(row))))
            )
            states[operator.id] = operator.state
        return writes, states

    def confirmed(self, states: Mapping[int, State]) -> None:
        """Record that a batch from `pending_writes` was committed."""
        for number, state in states.items():
            operator = self._pending.get(number)
            if operator is not None and operator.state == state:
                del self._pending[number]
                if state != State.RUNNING:
                    del self._sequences[number]
        self.found = {at: record for at, record in self.found.items() if at >= self._sequence - SLOTS}


def _inherited(record: _Record, now_ms: int) -> documents.Operator:
    row = record.row
    row["age_seconds"] = round(max(0, now_ms - record.began_ms) / 1_000, 1)
    if row["state"] == State.RUNNING.value:
        row |= {"state": ABANDONED, "error": ABANDONED_WHY}
    return row


def _truncate(row: documents.Operator) -> documents.Operator:
    """Truncate the texts and events. Steps need no limit, as plans have few."""
    events = [event | {"event": event["event"][:TEXT_MAX]} for event in row["history"][-EVENTS_MAX:]]
    return row | {"reason": row["reason"][:TEXT_MAX], "error": row["error"][:TEXT_MAX], "history": events}
