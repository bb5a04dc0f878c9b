"""ReadIndex requests that wait for a quorum to confirm leadership.

Invariant: a round's read index is the commit index when it was sent. All its reads arrived earlier, so each sees
           everything committed before it arrived.
Invariant: a response confirms its round and all earlier rounds of the same term. A new leader starts with none.

Thesis: 6.4.
"""

from collections import deque
from dataclasses import dataclass, field

ROUNDS_MAX = 64
"""Limit on unconfirmed rounds, for a partitioned leader. Further reads wait and share the next round."""

ROUND_BYTES = 8


@dataclass(slots=True)
class ReadRequest:
    context: bytes
    from_id: int  # the requester; this replica's id for a local read


@dataclass(slots=True)
class ReadRound:
    number: int
    index: int
    requests: list[ReadRequest]


@dataclass(slots=True)
class ReadOnly:
    newest_round: int = 0  # counts all heartbeat rounds of this term, those without reads too
    waiting: list[ReadRequest] = field(default_factory=list)  # in no round yet
    rounds: deque[ReadRound] = field(default_factory=deque)

    @property
    def is_empty(self) -> bool:
        return not self.waiting and not self.rounds

    @property
    def can_start(self) -> bool:
        return bool(self.waiting) and len(self.rounds) < ROUNDS_MAX

    def start_round(self, *, read_index: int | None) -> int:
        """Start a round and return its number. Given a read index, it includes all waiting reads."""
        self.newest_round += 1
        if read_index is not None and self.can_start:
            self.rounds.append(ReadRound(self.newest_round, read_index, self.waiting))
            self.waiting = []
        return self.newest_round

    def confirm(self, number: int) -> list[ReadRound]:
        """The rounds that a quorum has confirmed now, oldest first."""
        confirmed = []
        while self.rounds and self.rounds[0].number <= number:
            confirmed.append(self.rounds.popleft())
        return confirmed


def encode_round(number: int) -> bytes:
    return number.to_bytes(ROUND_BYTES, "big")


def decode_round(context: bytes) -> int:
    """Return the round number, or 0 for an invalid context."""
    return int.from_bytes(context, "big") if len(context) == ROUND_BYTES else 0
