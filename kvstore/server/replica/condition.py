"""The condition of a replica, and the events that change it. multiraft/damage/repair leads it back to SOUND.

    condition   serves          Raft runs   way out
    SOUND       yes             yes
    DAMAGED     while it leads  yes         becomes a witness once the leader allows its rebuild
    WITNESS     no              yes         rebuilt: its data is dropped, and a new replica receives a snapshot
    CORRUPT     no              no          likewise
    DIVERGED    while it leads  yes         a later leader shares its log, or the node is replaced (node/replacement)
    STOPPED     no              no          a restart, or the placement driver replaces it

Whether a replica may vote is a separate matter, which is stored with its log (healing.py).

Invariant: only `after` decides a change. A replica that has stopped never serves again.
Invariant: a diverged replica is never rebuilt. It may hold the only copy of acknowledged writes.
"""

from collections.abc import Mapping
from enum import Enum, StrEnum, auto


class Condition(StrEnum):
    SOUND = "sound"
    DAMAGED = "damaged"  # some record is unreadable, but every read is verified and no entry has needed it
    WITNESS = "witness"  # its state is unusable. Its log is intact, so it votes, stores entries and passes them on
    CORRUPT = "corrupt"  # its log is unusable too
    DIVERGED = "diverged"  # its committed entries contradict a leader's log, so it does not follow that leader
    STOPPED = "stopped"  # for a reason that a rebuild would not cure


class Event(Enum):
    DAMAGE_FOUND = auto()  # by a read or the scrub
    DAMAGE_GONE = auto()  # a snapshot has replaced the state, or a whole scrub has found the only copy intact
    STATE_UNUSABLE = auto()  # an entry needs a damaged record, or the rebuild is about to begin
    LOG_UNUSABLE = auto()  # an entry is damaged or suspect, or a witness has no room for more
    CONTRADICTED = auto()  # raft.LogDiverged
    CONFIRMED = auto()  # it has committed an entry since
    STOP = auto()  # the node stops, the keyspace is deleted, or applying an entry has failed


_STOPS = {
    Event.STATE_UNUSABLE: Condition.WITNESS,
    Event.LOG_UNUSABLE: Condition.CORRUPT,
    Event.STOP: Condition.STOPPED,
}

TRANSITIONS: Mapping[Condition, Mapping[Event, Condition]] = {
    Condition.SOUND: {Event.DAMAGE_FOUND: Condition.DAMAGED, Event.CONTRADICTED: Condition.DIVERGED, **_STOPS},
    Condition.DAMAGED: {Event.DAMAGE_GONE: Condition.SOUND, Event.CONTRADICTED: Condition.DIVERGED, **_STOPS},
    Condition.DIVERGED: {Event.CONFIRMED: Condition.SOUND, **dict.fromkeys(_STOPS, Condition.STOPPED)},
    Condition.WITNESS: {Event.LOG_UNUSABLE: Condition.CORRUPT, Event.STOP: Condition.CORRUPT},
    Condition.CORRUPT: {},
    Condition.STOPPED: {},
}
"""An event that a row does not list leaves the condition as it is."""

RUNNING = frozenset({Condition.SOUND, Condition.DAMAGED, Condition.DIVERGED})
"""The replica applies entries."""
UNTRUSTED = frozenset({Condition.DAMAGED, Condition.DIVERGED, Condition.WITNESS, Condition.CORRUPT})
"""Its data is due to be replaced."""


def after(condition: Condition, event: Event) -> Condition:
    return TRANSITIONS[condition].get(event, condition)
