"""Whether this node may serve for a paired site, which another site may have replaced while it was down.

Each node keeps a deadline in memory, so it starts closed. Every answer of an open meta leader extends the deadline.
A closed leader instead hands out tickets. It opens for whoever returns one, and has learned since getting it that the
site is still the active one: an open node, or a command that has read the archive.

Invariant: a deadline counts from before the question was asked. A message that a pause has delayed opens nothing.
Invariant: a ticket is worth nothing to another process, so a restart needs new evidence.
"""

import math
import secrets
from collections.abc import Callable

from kvstore.base.errors import Conflict

OPEN_MS = 30_000


class Door:
    def __init__(self, boot_ms: Callable[[], int] = lambda: 0) -> None:
        self._boot_ms = boot_ms
        self._process = secrets.token_hex(8)
        self._until_ms = -math.inf

    @property
    def is_open(self) -> bool:
        return self._boot_ms() < self._until_ms

    def extend(self, asked_ms: int) -> None:
        self._until_ms = max(self._until_ms, asked_ms + OPEN_MS)

    def ticket(self) -> str:
        """PROCESS-TIME. Its holder may compare the first part, to see that the leader has not restarted."""
        return f"{self._process}-{self._boot_ms()}"

    def open(self, ticket: str) -> None:
        """Raises Conflict."""
        process, _, issued = ticket.partition("-")
        if process == self._process and issued.isdecimal() and int(issued) <= self._boot_ms():
            self.extend(int(issued))
        if not self.is_open:
            raise Conflict("the ticket has expired, or comes from another meta leader")
