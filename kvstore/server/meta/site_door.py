"""Whether this node may serve for a paired site, which another site may have replaced while it was down.

A promotion leaves a mark in the archive, but nodes do not read the archive. A site that returns after a power cut
therefore cannot tell whether it is still the active one, and must take no write until someone has looked. A site that
has kept running needs no such help, even while its nodes restart one by one.

So each node keeps a deadline in memory, is *open* until then, and starts closed. Nodes poll the meta leader, which also
polls itself, and every answer of an open leader extends the deadline. A closed leader hands out tickets instead. It
opens for whoever returns one, and has learned since getting it that the site is still the active one: an open node, or
a command that has read the archive.

For example, a site loses power, and the other one is promoted.

1. The nodes return closed. Their new meta leader answers their polls with tickets, which none of them may return.
2. The site's follower gets a ticket, and then reads the archive. It finds the mark, and fences the site.
3. Had there been no mark, it would have returned the ticket. The leader would have opened until OPEN_MS after it had
   issued the ticket, and the polls would have opened the other nodes, and kept all of them open.

In a rolling restart, a closed node may become the meta leader. The next poll of an open node then opens it.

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
