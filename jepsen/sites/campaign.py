"""Runs rounds of writes, faults and a switch or failover, and checks the promoted cluster after each.

Invariant: apart from the loss of a site, at most one of its nodes is faulty at a time.
"""

import asyncio
import random
import signal
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import aiohttp

from jepsen.sites.ledger import KEPT, Ledger, Records
from jepsen.sites.site import Site
from kvstore.archive import merge
from kvstore.archive.catalog import Archive
from kvstore.backup.store import DirectoryStore
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.resume_token import origin_of

Kind = Literal["switch", "failover"]
ROUND_SECONDS = 180.0
CLIENT_SECONDS = 3.0
PATIENT_SECONDS = 60.0
SHARDS_MAX = 6
FAULTS = ("kill-node", "pause-node", "kill-service", "split")


@dataclass(slots=True)
class Report:
    rounds: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    transactions: int = 0
    violations: list[tuple[str, str]] = field(default_factory=list)  # kind and text


class Campaign:
    def __init__(
        self, folder: Path, seed: int, say: Callable[[str], None], *, faults: bool = True, program: Path | None = None
    ) -> None:
        """Without `faults`, each site has one node."""
        self._archive = folder / "archive"
        self._active, self._standby = (Site(folder / name, self._archive, 3 if faults else 1, program) for name in "ab")
        self._rng = random.Random(seed)
        self._say = say
        self._has_faults = faults
        self._ledger = Ledger()
        self.report = Report()

    async def run(self, kinds: Sequence[Kind]) -> Report:
        """Ends at the first round with a violation."""
        async with AsyncExitStack() as stack:
            for site in (self._active, self._standby):
                await stack.enter_async_context(site.cluster)
                stack.push_async_callback(site.kill_service)
            await self._split(self._active, "m")
            await self._active.succeed("archive", "cut")
            for number, kind in enumerate(kinds, start=1):
                try:
                    async with asyncio.timeout(ROUND_SECONDS):
                        await self._round(kind, is_last=number == len(kinds))
                except TimeoutError:
                    self.report.violations.append(("stuck", f"the {kind} took over {ROUND_SECONDS:g} s"))
                self.report.rounds[kind] += 1
                self._say(f"round {number}: {kind}, {self._ledger.transactions} transactions")
                if self.report.violations:
                    break
        self.report.transactions = self._ledger.transactions
        return self.report

    async def _round(self, kind: Kind, *, is_last: bool) -> None:
        old, new, ledger = self._active, self._standby, self._ledger
        await old.keep_service()
        async with self._writing(old), self._faults_on(new):
            async with self._faults_on(old):
                await ledger.progress(KEPT)
                await old.succeed("archive", "cut")
                await new.await_role("standby")
                await ledger.progress(2 * KEPT)  # so that the standby has entries to delete
                if not self._has_faults:
                    await old.kill_service()  # its later cuts could hide a loss, and then a planted bug
                await (
                    self._interrupted(old, "standby", "demote") if kind == "switch" else old.succeed("archive", "cut")
                )
            if kind == "failover":
                await old.kill_service()
                await ledger.progress(1)
                await old.cluster.kill(*old.cluster.nodes)
            options = ("--force",) if kind == "failover" and self._rng.random() < 0.5 else ()
            promoted = await self._interrupted(new, "standby", "promote", *options)
        await self._check(new, promoted, is_switch=kind == "switch")
        self._active, self._standby = new, old
        if kind == "failover" and not is_last:
            await old.cluster.start(*old.cluster.nodes)
            await old.await_role("fenced")
            await old.succeed("standby", "demote")

    async def _interrupted(self, site: Site, *arguments: str) -> Any:
        if self._has_faults and self._rng.random() < 0.5:
            if (answer := await site.command(*arguments, kill_after=self._rng.uniform(0.5, 3))) is not None:
                return answer
            self.report.faults["kill-command"] += 1
        return await site.succeed(*arguments)

    @asynccontextmanager
    async def _writing(self, site: Site) -> AsyncIterator[None]:
        async with site.cluster.client(timeout=CLIENT_SECONDS) as kv:
            task = asyncio.create_task(self._ledger.write(kv))
            try:
                yield
            finally:
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task

    # -- faults

    @asynccontextmanager
    async def _faults_on(self, site: Site) -> AsyncIterator[None]:
        """The fault in progress is healed before this ends."""
        ended = asyncio.Event()

        async def inject() -> None:
            while self._has_faults and not ended.is_set():
                await self._fault(site, self._rng.choice(FAULTS))
                await site.keep_service()
                with suppress(TimeoutError):
                    await asyncio.wait_for(ended.wait(), self._rng.uniform(0.5, 3))

        task = asyncio.create_task(inject())
        try:
            yield
            ended.set()
            await task
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def _fault(self, site: Site, fault: str) -> None:
        node, seconds = site.cluster[self._rng.choice(list(site.cluster.nodes))], self._rng.uniform(0, 3)
        if fault == "kill-node":
            await node.kill()
            await asyncio.sleep(seconds)
            await node.start()
        elif fault == "pause-node":
            node.send(signal.SIGSTOP)
            await asyncio.sleep(seconds)
            node.send(signal.SIGCONT)
        elif fault == "kill-service":
            await site.kill_service()
        elif not await self._split(site, self._rng.choice("cfjpsv")):
            return
        self.report.faults[fault] += 1
        await site.cluster.wait_ready(seconds=PATIENT_SECONDS)

    async def _split(self, site: Site, key: str) -> bool:
        with suppress(AssertionError, aiohttp.ClientError, TimeoutError):  # refused, or down
            shards = (await site.cluster.ask("n1", "GET", f"/v1/routes?keyspace={DEFAULT_KEYSPACE_NAME}"))["shards"]
            for shard in shards if len(shards) < SHARDS_MAX else ():
                if shard["start"] < key < (shard["end"] or "~"):
                    await site.cluster.ask("n1", "POST", f"/v1/shards/{shard['id']}/split", {"at": key})
                    return True
        return False

    # -- the checks

    async def _check(self, site: Site, promoted: dict[str, Any], *, is_switch: bool) -> None:
        async with site.cluster.client(timeout=PATIENT_SECONDS) as kv:
            records = {one.key: (one.value, one.mod_revision) async for one in kv.scan()}
            revisions = []
            for route in await kv.routes():
                revisions.append(await kv.put(route.start + b"!", "probe"))
                await kv.delete(route.start + b"!")
        cut = await self._archived(promoted)
        self.report.violations += self._ledger.check(records, cut or records, revisions, is_switch=is_switch)

    async def _archived(self, promoted: dict[str, Any]) -> Records | None:
        """The cut that the promotion names. It names none if it has only finished one that was interrupted."""
        if (named := promoted["cuts"].get(DEFAULT_KEYSPACE_NAME)) is None:
            return None
        archive = Archive(DirectoryStore(self._archive))
        chain = archive.chain(archive.series(origin_of(named["cluster"], 1).hex()), named["number"])
        return {one.key: (one.record.value, one.record.mod_revision) for one in merge.records(archive, chain)}
