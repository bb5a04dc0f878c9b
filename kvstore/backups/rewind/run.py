"""Writes a rewind's plan.

Invariant: each key is one compare-and-set on the revision that was previewed. A key that has changed since is never
           overwritten, and fails no other key.
Invariant: no key is deleted until every put has been tried, so a run that stops early has removed no key.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from itertools import chain
from typing import TYPE_CHECKING

from kvstore.backups.rewind.plan import ACTIONS, BLOCK_ROWS, RewindPlan, Write
from kvstore.base.errors import Conflict, KVError, LeaseNotFound, TooLarge
from kvstore.base.limits import TTL_MS_MAX
from kvstore.remote.overload import patiently
from kvstore.remote.reporting import Progress

if TYPE_CHECKING:
    from kvstore.client import Client

STEPS_PER_SECOND = 10  # under a rate limit; a larger step would make the keyspace's other callers wait for its debt


class Rewind:
    """`report(key, reason)` is called for each key that is skipped because it changed or was refused."""

    def __init__(self, client: Client, report: Callable[[bytes, str], None], *, rate_limit: int = 0) -> None:
        self._client = client
        self._report = report
        self._step = min(BLOCK_ROWS, max(1, rate_limit // STEPS_PER_SECOND)) if rate_limit else BLOCK_ROWS
        self.counts: Counter[str] = Counter()  # by action, and "expired", "gone", "changed" and "refused"

    @property
    def written(self) -> int:
        return sum(self.counts[action] for action in ACTIONS)

    async def run(self, plan: RewindPlan, progress: Progress) -> None:
        """Raises KVError, with an unknown outcome if that of any write is unknown."""
        for block in chain(plan.puts.blocks(), plan.deletes.blocks()):
            for first in range(0, len(block), self._step):
                writes = block[first : first + self._step]
                errors = [error for error in await asyncio.gather(*map(self._try, writes)) if error]
                if errors:
                    raise min(errors, key=lambda error: error.definite)
                progress.advance(keys=len(writes), position=0)

    async def _try(self, write: Write) -> KVError | None:
        """Returns an error that must stop the run."""
        try:
            outcome = await patiently(lambda: self._write(write))
        except LeaseNotFound:
            outcome = "expired"
        except Conflict as conflict:
            outcome = "gone" if write.value is None and conflict.detail is None else "changed"
            if outcome == "changed":
                self._report(write.key, "it has changed since the preview")
        except TooLarge as error:
            outcome = "refused"
            self._report(write.key, error.message)
        except KVError as error:
            return error
        self.counts[outcome] += 1
        return None

    async def _write(self, write: Write) -> str:
        ttl = min(write.expires - self._client.real_time(), TTL_MS_MAX // 1_000) if write.expires else None
        if ttl is not None and ttl <= 0:
            return "expired"
        await self._client.cas(write.key, write.value, revision=write.revision, ttl=ttl, lease=write.lease or None)
        return write.action
