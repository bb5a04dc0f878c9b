"""Keeps the stored limits of each workflow equal to what the live workers declare.

Where workers disagree about a version, as during a deployment, the strictest limits apply. The stored limits of a
workflow that no worker serves stay as they are.

Invariant: a review uses only stored limits, and every change to them is followed by a reminder for each gate with
           waiters. The policy names the worker that owes these reminders; if it dies, another takes over.
"""

import asyncio
from collections.abc import Iterable, Mapping

from kvstore.client import Client, Compare, Delete, Put, Unavailable
from kvstore.recipes.retrier import Retrier
from kvstore.runs import gates, keys, queries
from kvstore.runs.gates import Gate, Policy
from kvstore.runs.records import Limit, WorkerInfo, encode, try_decode
from kvstore.runs.transitions import unchanged
from kvstore.workflows.worker_tasks import now_ms

PAGE_KEYS = 500


def declared(workers: Iterable[WorkerInfo], name: str) -> dict[int, Limit] | None:
    """The limits by version. None if no worker serves the workflow."""
    serving = [info for info in workers if name in info.workflows]
    limits: dict[int, Limit] = {}
    for info in serving:
        for version, limit in info.limits.get(name, {}).items():
            limits[version] = _strictest(limits.get(version, limit), limit)
    return dict(sorted(limits.items())) if serving else None


def _strictest(*limits: Limit) -> Limit:
    concurrency = min((one.concurrency for one in limits if one.concurrency), default=0)
    rates = ((one.starts, one.period) for one in limits if one.starts and one.period)
    return Limit(concurrency, *min(rates, key=lambda rate: (rate[0] / rate[1], rate[0]), default=(0, 0)))


class Policies:
    def __init__(self, kv: Client, worker: str, retrier: Retrier) -> None:
        self._kv = kv
        self._worker = worker
        self._retrier = retrier
        self._peers: Mapping[str, WorkerInfo] = {}
        self._known = asyncio.Event()
        self._changed = asyncio.Event()

    def peers_changed(self, peers: Mapping[str, WorkerInfo]) -> None:
        self._peers = peers
        self._known.set()
        self._changed.set()

    async def limits(self, name: str) -> dict[int, Limit]:
        await self._known.wait()
        return (await self._refresh(name))[0].limits

    async def serve(self) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self._retrier.until_done("apply changed limits", self._reconcile)

    async def remind_all(self) -> None:
        for name in await self._names():
            await self._remind(name, b"worker " + self._worker.encode())

    async def _names(self) -> list[str]:
        """A workflow without a policy has no waiters that a review has seen."""
        stored = self._kv.scan(prefix=gates.POLICIES, keys_only=True, consistent=False)
        return [name async for item in stored if (name := keys.unescape(item.key.removeprefix(gates.POLICIES)))]

    async def _reconcile(self) -> None:
        for name in await self._names():
            (policy, revision), key = await self._refresh(name), gates.policy_key(name)
            if policy.announcer == self._worker:
                await self._remind(name, b"policy %d" % revision)
                done = Put(0, key, encode(Policy(policy.limits))) if policy.limits else Delete(0, key)
                await self._kv.txn([Compare(key, "mod_revision", "==", revision)], [done])

    async def _refresh(self, name: str) -> tuple[Policy, int]:
        """The stored policy and its revision, after correcting it if necessary."""
        key = gates.policy_key(name)
        while True:
            found = await self._kv.get_record(key)
            policy = (found and try_decode(Policy, found.value)) or Policy()
            revision = found.mod_revision if found else 0
            if self._correction(name, policy, self._peers) is None:
                return policy, revision
            workers = await queries.workers(self._kv)  # this worker's view may be the outdated one
            if (new := self._correction(name, policy, workers)) is None:
                return policy, revision
            # While this worker is registered, its death or the next change of its view leads to another check.
            registered = Compare(keys.worker_key(self._worker), "version", ">", 0)
            try:
                done = await self._kv.txn([registered, unchanged(key, found)], [Put(0, key, encode(new))])
            finally:
                self._changed.set()
            if done.failed == 0:
                raise Unavailable("the worker is no longer registered")

    def _correction(self, name: str, policy: Policy, workers: Mapping[str, WorkerInfo]) -> Policy | None:
        limits = declared(workers.values(), name)
        if limits is not None and limits != policy.limits:
            return Policy(limits, self._worker)
        return Policy(policy.limits, self._worker) if policy.announcer and policy.announcer not in workers else None

    async def _remind(self, name: str, cause: bytes) -> None:
        for partition in range(keys.PARTITIONS):
            await self._remind_under(gates.gates_prefix(partition, name), cause)

    async def _remind_under(self, prefix: bytes, cause: bytes) -> None:
        cursor: bytes | None = prefix
        while cursor is not None and cursor < (end := keys.prefix_end(prefix)):
            page = await self._kv.scan_page(start=cursor, end=end, limit=PAGE_KEYS, keys_only=True)
            cursor, waiting = page.cursor, {}
            for item in page.items:
                if (gate := Gate.of_key(item.key)) and item.key.startswith(gate.waiters):
                    waiting[gate.prefix] = gate.reminder(now_ms(self._kv), cause)
            if waiting:
                await self._kv.txn([], [Put(0, key, b"") for key in waiting.values()])
                cursor = cursor and max(cursor, keys.prefix_end(max(waiting)))  # skip the rest of a long queue
