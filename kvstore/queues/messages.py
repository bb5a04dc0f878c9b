"""What a queue's callers receive."""

from dataclasses import dataclass, field

from kvstore.base.errors import FenceLost

MICROSECONDS = 1_000_000


class ClaimLost(FenceLost):
    """The delivery has ended: it was acknowledged or rejected, or it timed out and another claim replaced it."""


@dataclass(slots=True)
class Handling:
    """What the consumer loop knows about one delivery."""

    settling: bool = False  # ack or nack was called
    overdue: bool = False  # the claim is gone, or was not extended in time
    abandoned: bool = False  # the handler has seen that, and may have given up
    threaded: bool = False  # the handler is on a thread, where it cannot be cancelled


@dataclass(eq=False)
class Message:
    """One delivery of a message. As `fence=`, it makes a write conditional on the claim."""

    id: str
    value: bytes
    attempt: int  # 1 for the first delivery
    key: bytes = field(repr=False)
    token: int = field(repr=False)
    _due_key: bytes = field(repr=False)  # last known; every use checks it
    keyspace: str = field(default="", repr=False)
    handling: Handling = field(default_factory=Handling, init=False, repr=False)

    @property
    def lost(self) -> bool:
        """In a handler of `Queue.consume`, whether another consumer may have the message.

        Once the handler has seen True, it stays so, and returning does not acknowledge the message.
        """
        if self.handling.overdue:
            self.handling.abandoned = True
        return self.handling.abandoned

    @property
    def deadline(self) -> float:
        """When the claim ends unless it is extended, in Unix seconds on the store's clock."""
        return self._due_microseconds() / MICROSECONDS

    def _due_microseconds(self) -> int:
        return int(self._due_key.rsplit(b"/", 2)[1], 16)


def claim_lost(message: Message) -> ClaimLost:
    return ClaimLost(f"delivery {message.attempt} of message {message.id} was already settled, or has timed out")


@dataclass(frozen=True)
class QueueCounts:
    ready: int  # includes claims that timed out
    delayed: int  # includes retries
    claimed: int
    dead: int


@dataclass(frozen=True)
class DeadLetter:
    id: str
    value: bytes
    attempts: int
    error: str


# Journals store a value under its class's module, so these keep the ones that they were released with.
ClaimLost.__module__ = Handling.__module__ = Message.__module__ = "kvstore.recipes.partition"
QueueCounts.__module__ = DeadLetter.__module__ = "kvstore.recipes.queue"
