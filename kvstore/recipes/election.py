"""Leader election: a lock whose holder others can look up and follow."""

from collections.abc import Iterable
from dataclasses import dataclass

from kvstore.client import Client, Event, Item, SyncClient
from kvstore.recipes.bridge import bridged, bridged_open
from kvstore.recipes.lock import Contender
from kvstore.recipes.ticket import queue_of
from kvstore.recipes.view import ComputedView, View


@dataclass(frozen=True)
class Leader:
    """One term of a leader. As `fence=`, it makes a write conditional on that term."""

    value: bytes
    key: bytes
    token: int


class Election[C: Client | SyncClient](Contender[C]):
    """Candidates lead in order of arrival. Entering campaigns, and leaving resigns or raises LockLost."""

    _GROUP = b"/{election}/"

    @bridged_open
    async def campaign(self, kv: Client, timeout: float | None = None) -> int:
        """Wait to become the leader, and return the token. Raises LockTimeout or LockLost."""
        await self._open(kv, timeout)
        return self.token

    @bridged
    async def resign(self, kv: Client) -> None:
        """Stop leading or campaigning."""
        await self._close(kv)

    @bridged
    async def leader(self, kv: Client) -> Leader | None:
        """Return the current leader, or None if there is no candidate."""
        return self._leader_of([item async for item in kv.scan(prefix=self._prefix)])

    def observe(self) -> View[C, Leader | None]:
        """Return a live view of the leader."""
        return ComputedView(self._kv, self._prefix, self._leader_of)

    def _leader_of(self, records: Iterable[Item | Event]) -> Leader | None:
        queue = queue_of(self._prefix, records)
        return Leader(queue[0].value or b"", queue[0].key, queue[0].create_revision) if queue else None
