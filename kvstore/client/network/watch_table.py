"""The watches on a node's connection, by the id of their Watch frame.

Invariant: a subscriber is removed before it is interrupted, so it gets no call after that.
"""

import asyncio
from typing import Protocol

import msgspec

from kvstore.base.errors import KVError
from kvstore.operations import Delta
from kvstore.wire.stream import Changes, Watching, decode_deltas

WATCH_OPENS_MAX = 128  # at a time; thousands would stall the node until they all time out


class Subscriber(Protocol):
    """Receives the replies to one Watch frame. Raising Invalid ends the connection."""

    @property
    def active(self) -> bool:
        """Whether the node has accepted the watch."""

    def on_watching(self, token: str) -> None: ...
    def on_changes(self, deltas: list[Delta], size: int, progress: bool) -> None: ...
    def on_interrupted(self, error: KVError) -> None:
        """The node ended the watch, or the connection was lost. No more calls follow."""


class WatchTable:
    def __init__(self) -> None:
        self.opens = asyncio.Semaphore(WATCH_OPENS_MAX)
        self.decoded: tuple[msgspec.Raw, list[Delta]] | None = None  # watches of one range get identical changes
        self._subscribers: dict[int, Subscriber] = {}

    def __len__(self) -> int:
        return len(self._subscribers)

    @property
    def any_active(self) -> bool:
        return any(subscriber.active for subscriber in self._subscribers.values())

    def add(self, watch: int, subscriber: Subscriber) -> None:
        self._subscribers[watch] = subscriber

    def remove(self, watch: int) -> bool:
        """Return whether it was there."""
        return self._subscribers.pop(watch, None) is not None

    def on_watching(self, reply: Watching) -> None:
        if (subscriber := self._subscribers.get(reply.id)) is not None:
            subscriber.on_watching(reply.token)

    def on_changes(self, reply: Changes) -> bool:
        """Return whether a subscriber took them. Raises Invalid."""
        if (subscriber := self._subscribers.get(reply.id)) is None:
            return False
        encoded = reply.deltas
        if self.decoded is None or self.decoded[0] != encoded:
            self.decoded = encoded, decode_deltas(encoded)
        subscriber.on_changes(self.decoded[1], len(encoded), reply.progress)
        return True

    def end_message(self) -> None:
        """Free the decoded changes, which keep their whole message in memory."""
        self.decoded = None

    def interrupt(self, watch: int, error: KVError) -> None:
        if (subscriber := self._subscribers.pop(watch, None)) is not None:
            subscriber.on_interrupted(error)

    def interrupt_all(self, error: KVError) -> None:
        subscribers, self._subscribers = self._subscribers, {}
        for subscriber in subscribers.values():
            subscriber.on_interrupted(error)
