"""The condition of a replica, and the events that change it. host/repair leads it back to SOUND.

    condition   serves          Raft runs   way out
    SOUND       yes             yes
    DAMAGED     while it leads  yes         becomes a witness once the leader allows its rebuild
    WITNESS     no              yes         rebuilt: its data is dropped, and a new replica receives a snapshot
    CORRUPT     no              no          likewise
    STOPPED     no              no          a restart, or the placement driver replaces it

Whether a replica may vote is a separate matter, which is stored with its log (healing.py).

Invariant: only `after` decides a change. A replica that has stopped never serves again.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, StrEnum, auto


class Condition(StrEnum):
    SOUND = "sound"
    DAMAGED = "damaged"  # some record is unreadable, but every read is verified and no entry has needed it
    WITNESS = "witness"  # its state is unusable. Its log is intact, so it votes, stores entries and passes them on
    CORRUPT = "corrupt"  # its log is unusable too
    STOPPED = "stopped"  # for a reason that a rebuild would not cure


class Event(Enum):
    DAMAGE_FOUND = auto()  # by a read or the scrub
    DAMAGE_GONE = auto()  # a snapshot has replaced the state, or a whole scrub has found the only copy intact
    STATE_UNUSABLE = auto()  # an entry needs a damaged record, or the rebuild is about to begin
    LOG_UNUSABLE = auto()  # an entry is damaged or suspect, or a witness has no room for more
    STOP = auto()  # the node stops, the keyspace is deleted, or applying an entry has failed


_STOPS = {
    Event.STATE_UNUSABLE: Condition.WITNESS,
    Event.LOG_UNUSABLE: Condition.CORRUPT,
    Event.STOP: Condition.STOPPED,
}

TRANSITIONS: Mapping[Condition, Mapping[Event, Condition]] = {
    Condition.SOUND: {Event.DAMAGE_FOUND: Condition.DAMAGED, **_STOPS},
    Condition.DAMAGED: {Event.DAMAGE_GONE: Condition.SOUND, **_STOPS},
    Condition.WITNESS: {Event.LOG_UNUSABLE: Condition.CORRUPT, Event.STOP: Condition.CORRUPT},
    Condition.CORRUPT: {},
    Condition.STOPPED: {},
}
"""An event that a row does not list leaves the condition as it is."""

RUNNING = frozenset({Condition.SOUND, Condition.DAMAGED})
"""The replica applies entries."""
AWAITING_REBUILD = frozenset({Condition.DAMAGED, Condition.WITNESS, Condition.CORRUPT})


def after(condition: Condition, event: Event) -> Condition:
    return TRANSITIONS[condition].get(event, condition)
