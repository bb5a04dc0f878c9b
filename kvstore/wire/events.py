"""Turns a watch's Deltas into Events.

A token grows with the number of shards, and most are never read. An event therefore only refers to its place in a
short trail of position changes, and builds its token on demand.

Invariant: an event's token resumes exactly after that event, however much later it is read.
"""

from collections.abc import Iterable
from typing import Literal

import msgspec

from kvstore.base.key_ranges import key_after
from kvstore.base.position import UNLISTED, Position
from kvstore.base.resume_token import decode_token, encode_token
from kvstore.operations import Change, Delta, Found

TRAIL_STEPS = 32  # or one per piece if that is more, so that copying the position costs O(1) per step


class _Trail:
    """A position, and the bounds of the deltas that were taken after it."""

    __slots__ = ("_base", "_cached", "origin", "steps")

    def __init__(self, origin: bytes, position: Position) -> None:
        self.origin = origin
        self.steps: list[tuple[bytes, bytes, int, int]] = []
        self._base = position.copy()
        self._cached = (0, self._base)  # replaced but never modified, since any thread may read a token

    def position(self, steps: int) -> Position:
        """The position after that many steps, which the caller must not modify."""
        done, position = self._cached
        if done > steps:
            done, position = 0, self._base
        if done < steps:
            position = position.copy()
            for start, end, after, upto in self.steps[done:steps]:
                position.advance(start, end, upto, after=after)
            self._cached = (steps, position)
        return position


class Event(msgspec.Struct, gc=False, eq=False):
    """A change of one key, or a progress report that only has a token.

    A delete has no value, and its `create_revision` and `version` are 0.
    """

    type: Literal["put", "delete", "progress"]
    key: bytes
    value: bytes | None
    mod_revision: int
    create_revision: int
    version: int
    previous: Found | None  # None if the key did not exist, or previous values were not requested
    initial: bool  # part of the initial listing
    _trail: _Trail
    _steps: int  # how many steps of the trail are complete
    _partial: bool  # the event lies inside the next step

    @property
    def token(self) -> str:
        """Resumes the watch after this event."""
        position = self._trail.position(self._steps)
        if self._partial:
            position = position.copy()
            start, end, after, upto = self._trail.steps[self._steps]
            if not self.initial:
                upto = self.mod_revision
                position.advance(start, end, upto - 1, after=after)
            position.advance(start, key_after(self.key), upto, after=after)
        return encode_token(self._trail.origin, position)

    def _has_one_revision(self) -> bool:
        """For a progress event: whether all watched keys are as of the same revision."""
        return len(self._trail.position(self._steps)) == 1

    def _has_reached(self, token: str) -> bool:
        """For a progress event: whether no key lacks a change that precedes this token of the same range."""
        position, goal = self._trail.position(self._steps), decode_token(token)[1]
        pieces = goal.within(b"", b"")
        return all(at >= revision for start, end, revision in pieces for _, _, at in position.within(start, end))

    def __repr__(self) -> str:
        return f"Event(type={self.type!r}, key={self.key!r}, value={self.value!r}, mod_revision={self.mod_revision})"


class Tracker:
    """The position of one watch. It drops changes that the position already includes."""

    __slots__ = ("_position", "_trail")

    def __init__(self, token: str) -> None:
        """Raises InvalidResumeToken."""
        origin, self._position = decode_token(token)
        self._trail = _Trail(origin, self._position)

    @property
    def token(self) -> str:
        """Resumes the watch after everything that was taken."""
        return encode_token(self._trail.origin, self._position)

    def progress(self) -> Event:
        """A progress event at the current position."""
        return Event("progress", b"", None, 0, 0, 0, None, False, self._trail, len(self._trail.steps), False)

    def take(self, deltas: Iterable[Delta]) -> list[Event]:
        """Advance over the deltas, and return their new events."""
        position = self._position
        events: list[Event] = []
        for delta in deltas:
            trail = self._trail
            steps = len(trail.steps)
            if steps >= TRAIL_STEPS and steps >= len(position):
                trail, steps = _Trail(trail.origin, position), 0
                self._trail = trail
            start, end, after, changes = delta.start, delta.end, delta.after, delta.changes
            trail.steps.append((start, end, after, delta.upto))
            if not position.step(start, end, after, changes[0].revision if changes else delta.upto, delta.upto):
                changes = _unseen(position, delta)
                position.advance(start, end, delta.upto, after=after)
            initial = after == UNLISTED
            for one in changes:
                if (new := one.record) is None:
                    event = Event("delete", one.key, None, one.revision, 0, 0, one.previous, False, trail, steps, True)
                else:
                    event = Event("put", one.key, new.value, one.revision, new.create_revision, new.version,
                                  one.previous, initial, trail, steps, True)  # fmt: skip
                events.append(event)
            if changes:
                event._steps, event._partial = steps + 1, False
        return events


def _unseen(position: Position, delta: Delta) -> list[Change]:
    return [one for one in delta.changes if delta.after <= position.at(one.key) < one.revision]
