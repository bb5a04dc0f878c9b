"""One round in which directories stay intact, but are rolled back, copied or emptied, or lose their power.

Invariant: a round's plan depends only on the campaign's seed and the round's number.
Invariant: a round passes only if it leaves a healthy verdict and three equal replicas of every shard.
Invariant: only a rollback of a majority may lose a write, and only one that followed the first copy. A node whose copy
           has such a write must keep it in a directory that it has set aside.
"""

import asyncio
import random
import shutil
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from jepsen.damage.answers import compare
from jepsen.damage.cluster import FLAGS, NAMES, SupervisedCluster
from jepsen.damage.copy_plans import CopyPlan, Fault, Occasion
from jepsen.damage.inject import File, paused, read
from jepsen.damage.model import KEYSPACE, random_key
from jepsen.damage.outcomes import Outcome, RoundFailed
from jepsen.damage.power_cuts import Tripwire, cut_power
from jepsen.damage.rounds import Result
from jepsen.damage.scrub_watch import findings
from jepsen.damage.verdicts import alarm
from jepsen.real.disk import Disk
from kvstore.testing.ports import free_port
from kvstore.testing.process_cluster import NodeProcess

WRITES = 8  # at a time
SHARDS_MAX = 6
FLUSH_SECONDS = 0.4  # for writes to reach the state file, at the cluster's flush interval
TORN_BYTES = 9 << 20  # more than the journal holds, so that it no longer fits an earlier log file
VALUE_BYTES = 1 << 19
CUT_DELAYS_SECONDS = (0.0, 0.002, 0.05)
IMPATIENT = "--start-timeout-ms=2000"
REFUSALS = (2, 75)  # exit codes


class CopyRound:
    def __init__(
        self, cluster: SupervisedCluster, disk: Disk | None, data: dict[bytes, bytes], result: Result, seed: str
    ) -> None:
        """`disk` holds the victim's directory. `data` is what the cluster must hold; the round updates it."""
        assert isinstance(result.plan, CopyPlan)
        self._cluster = cluster
        self._victim = cluster.victim
        self._node = cluster[cluster.victim]
        self._disk = disk
        self._data = data
        self._result = result
        self._plan = result.plan
        self._rng = random.Random(f"{seed} steps")
        self._copies = cluster.folder / "copies"
        self._may_be_lost: set[bytes] = set()  # keys
        self._may_set_aside: Iterable[str] = ()

    async def run(self) -> None:
        """Fill in the result. Raises RoundFailed or KVError."""
        cluster, result = self._cluster, self._result
        cluster.exits = result.exits
        await self._write()
        await cluster.wait(self._unhealthy, Outcome.NOT_SET_UP)
        known = findings(await self._status(self._victim))
        result.fault = str(self._plan.fault)
        await {
            Fault.ROLLBACK_ONE: self._roll_back_one,
            Fault.ROLLBACK_MAJORITY: self._roll_back_most,
            Fault.ROLLBACK_ALL: self._roll_back_most,
            Fault.CLONE: self._clone,
            Fault.EMPTY: self._empty,
            Fault.EMPTY_ALL: self._empty_all,
            Fault.POWER_CUT: self._cut_power,
        }[self._plan.fault]()
        await cluster.wait(self._unhealthy, Outcome.NOT_REPAIRED)
        await self._write()
        await cluster.wait(self._unequal, Outcome.NOT_REPAIRED)
        await self._check_data()
        result.findings = [one for one in findings(await self._status(self._victim)) if one not in known]
        aside = [name for name in NAMES if self._set_aside(name)]
        if wrong := [name for name in aside if name not in self._may_set_aside]:
            raise RoundFailed(Outcome.DISPLACED, f"{wrong[0]} has set its intact files aside")
        if result.findings and not aside and self._plan.fault in (Fault.CLONE, Fault.POWER_CUT):
            raise RoundFailed(Outcome.FALSE_ALARM, f"{self._victim} reports damage: {result.findings[0]}")
        result.outcome = Outcome.REPLACED if aside else Outcome.HARMLESS
        for path in (self._copies, *(one for name in aside for one in self._set_aside(name))):
            shutil.rmtree(path, ignore_errors=True)

    # -- steps

    async def _write(self) -> list[bytes]:
        """A new client each time: a rollback takes sessions and shards back too."""
        values = {random_key(self._rng) + b"/" + one: one for one in (self._token() for _ in range(WRITES))}
        async with self._cluster.client(keyspace=KEYSPACE, timeout=self._cluster.patience_seconds) as client:
            for key, value in values.items():
                await client.put(key, value)
                compare("a get after its put", {key: await client.get(key)}, {key: value})
        self._data.update(values)
        return list(values)

    def _token(self) -> bytes:
        return self._rng.randbytes(8).hex().encode()

    async def _make_history(self, through: list[str], *, merges: bool = False) -> list[bytes]:
        """An election, a split or a merge, any of which may be refused, and then writes. A majority that is rolled back
        across a merge may need `kvctl recover`."""
        rng, ask = self._rng, self._cluster.request
        status, rows = await ask(through[0], "GET", "/v1/shards")
        shards = sorted(
            (one["start"], one["id"]) for one in (rows if status == 200 else ()) if one["keyspace"] == KEYSPACE
        )
        change, target, key = (
            rng.choice(("none", "transfer", "transfer", "reshard")),
            rng.choice(through),
            random_key(rng),
        )
        if shards and change == "transfer":
            for _, shard in shards:
                await ask(through[0], "POST", f"/v1/shards/{shard}/transfer", json={"node": target})
        elif len(shards) > 1 and merges and change == "reshard":
            await ask(through[0], "POST", f"/v1/shards/{shards[0][1]}/merge", json={})
        elif 0 < len(shards) < SHARDS_MAX and change == "reshard":
            shard = max(one for one in shards if one[0] <= key.decode())[1]
            await ask(through[0], "POST", f"/v1/shards/{shard}/split", json={"at": key.decode()})
        return await self._write()

    def _copy(self, name: str) -> Path:
        """As a disk snapshot: no file changes meanwhile."""
        node = self._cluster[name]
        with paused(node.pid):
            return Path(shutil.copytree(node.data, self._copies / name))

    def _restore(self, name: str) -> None:
        shutil.rmtree(self._cluster[name].data, ignore_errors=True)
        shutil.copytree(self._copies / name, self._cluster[name].data)

    async def _stop(self, *names: str) -> None:
        await asyncio.gather(*(self._cluster.take_down(name, signal.SIGTERM) for name in names))

    async def _must_be_refused(self, node: NodeProcess, what: str, *flags: str) -> None:
        """Start a node that nobody supervises, and await its exit."""

        async def running() -> str | None:
            if node is self._cluster[node.name] and await self._cluster.get(node.name, "/readyz") is not None:
                raise RoundFailed(Outcome.IMPOSTOR, f"{what} serves")
            return f"{what} still runs" if node.running else None

        try:
            await node.start(IMPATIENT, *flags)
            await self._cluster.wait(running, Outcome.IMPOSTOR)
        finally:
            await node.kill()
        if await node.ended() not in REFUSALS:
            raise RoundFailed(Outcome.CRASH_LOOP, f"{what} has crashed: {node.output()[-1:]}")

    # -- faults

    async def _roll_back_one(self) -> None:
        """The others have all that the node forgets, its votes included, once both have acknowledged a later write."""
        self._copy(self._victim)
        await self._make_history(list(NAMES), merges=True)
        await self._cluster.take_down(self._victim, self._rng.choice((signal.SIGTERM, signal.SIGKILL)))
        await self._write()
        self._restore(self._victim)
        await self._cluster.bring_up(self._victim)

    async def _roll_back_most(self) -> None:
        cluster, rng = self._cluster, self._rng
        order = rng.sample(NAMES, len(NAMES))  # the oldest first
        restored = order if self._plan.fault is Fault.ROLLBACK_ALL else order[:-1]
        for name in order:
            await asyncio.sleep(FLUSH_SECONDS)
            self._copy(name)
            if name != order[-1]:
                self._may_be_lost.update(await self._make_history(list(NAMES)))
        self._may_set_aside = order[1:]
        await self._stop(*NAMES)
        for name in restored:
            self._restore(name)
        *first, last = order if self._plan.newest_last else rng.sample(order, len(order))
        self._result.detail = f"copied {', '.join(order)}; started {', '.join(first)}, then {last}"
        for name in first:
            await cluster.bring_up(name)
        if self._plan.newest_last or rng.random() < 0.5:
            await self._write()
            await self._make_history(first)
        await cluster.bring_up(last)

    async def _clone(self) -> None:
        """A usable copy first starts beside its running original: otherwise it looks like a move."""
        cluster, folder = self._cluster, self._copy(self._victim)
        if self._plan.torn:
            await self._turn_the_journal()
            for path in File.JOURNAL.paths(self._node.data):
                shutil.copy(path, folder / "log")
        await self._write()
        copy = NodeProcess(self._victim, self._copies, port=free_port(), flags=FLAGS)
        copy.surroundings = cluster.program.variables
        what = f"the copy of {self._victim}"
        await self._must_be_refused(copy, what)
        said = alarm(await self._statuses(), after_faults=False) or "the verdict is healthy"
        if self._node.address not in said or copy.address not in said:
            raise RoundFailed(Outcome.IMPOSTOR, f"{what} was refused, but {said}")
        await self._stop(self._victim)
        await self._write()
        await self._must_be_refused(copy, what)
        await cluster.bring_up(self._victim)
        if any(folder.glob("lost-*")):
            raise RoundFailed(Outcome.DISPLACED, f"{what} was allowed to replace it")

    async def _turn_the_journal(self) -> None:
        async with self._cluster.client(timeout=self._cluster.patience_seconds) as client:
            for _ in range(TORN_BYTES // VALUE_BYTES):
                await client.put("filler", self._rng.randbytes(VALUE_BYTES))

    async def _empty(self) -> None:
        await self._stop(self._victim)
        shutil.rmtree(self._node.data)
        await self._write()
        await self._start_emptied(self._victim)
        await self._forget_victim()
        await self._cluster.bring_up(self._victim)

    async def _start_emptied(self, name: str) -> None:
        await self._must_be_refused(self._cluster[name], f"the emptied {name}", *self._cluster.own_flags(name))

    async def _forget_victim(self) -> None:
        await self._cluster.insist("DELETE", f"/v1/members/{self._victim}", done=404)
        shutil.rmtree(self._node.data, ignore_errors=True)

    async def _empty_all(self) -> None:
        """The volumes are not mounted at one start, and are back at the next."""
        cluster = self._cluster
        await self._stop(*NAMES)
        for name in NAMES:
            shutil.move(cluster[name].data, self._copies / name)
        async with asyncio.TaskGroup() as tasks:
            for name in NAMES:
                tasks.create_task(self._start_emptied(name))
        for name in NAMES:
            self._restore(name)
            await cluster.bring_up(name)

    async def _cut_power(self) -> None:
        cluster, plan, rng = self._cluster, self._plan, self._rng
        assert self._disk is not None
        if plan.occasion in (Occasion.START, Occasion.FIRST_START):
            await self._stop(self._victim)
        else:
            await cluster.release(self._victim)
        if plan.occasion is Occasion.FIRST_START:
            await self._forget_victim()
            cluster.first_start_file(self._victim).unlink(missing_ok=True)
        elif plan.occasion is Occasion.SWAP:
            self._may_set_aside = (self._victim,)
            self._copy(self._victim)
            shutil.copytree(self._copies / self._victim, self._disk.path / "swapped-in")
        await asyncio.to_thread(self._disk.sync)  # what the harness has copied, and earlier rounds' side files
        wait, delay = Tripwire(self._disk, self._node).wait, rng.choice(CUT_DELAYS_SECONDS)
        tripping = wait(plan.file, skip=plan.skip, delay=delay, seconds_max=cluster.patience_seconds)
        async with asyncio.TaskGroup() as tasks:
            tripped = tasks.create_task(tripping)
            tasks.create_task(self._give_occasion())
        if tripped.result() is None:
            raise RoundFailed(Outcome.NOT_SET_UP, f"{self._victim} did not write {plan.file or 'enough files'}")
        self._result.detail = f"after {tripped.result()}, at the {plan.occasion}"
        await cut_power(self._disk, self._node, keeps_names=plan.keeps_names)
        shutil.rmtree(self._disk.path / "swapped-out", ignore_errors=True)
        await cluster.bring_up(self._victim)

    async def _give_occasion(self) -> None:
        assert self._disk is not None
        match self._plan.occasion:
            case Occasion.START | Occasion.FIRST_START:
                await self._cluster.start(self._victim)
            case Occasion.STOP:
                self._node.send(signal.SIGTERM)
            case Occasion.NEW_POLICY:
                limits = {"history_seconds": 1_000 + self._result.number}
                await self._cluster.insist("PATCH", f"/v1/keyspaces/{KEYSPACE}", limits)
            case Occasion.SWAP:
                with paused(self._node.pid):
                    self._node.data.rename(self._disk.path / "swapped-out")
                    (self._disk.path / "swapped-in").rename(self._node.data)
            case Occasion.SCRUB:
                pass

    # -- checks

    def _set_aside(self, name: str) -> list[Path]:
        return list(self._cluster[name].data.glob("lost-*"))

    async def _status(self, name: str) -> dict[str, Any]:
        return await self._cluster.get(name, "/v1/status") or {}

    async def _statuses(self) -> dict[str, Any]:
        return {name: await self._cluster.get(name, "/v1/status") for name in NAMES}

    async def _unhealthy(self) -> str | None:
        return alarm(await self._statuses(), after_faults=True) or await self._cluster.incomplete()

    async def _unequal(self) -> str | None:
        """The consistency check has every replica hash its records at the same index."""
        for row in await self._cluster.shards():
            status, report = await self._cluster.administer("POST", f"/v1/shards/{row['id']}/check")
            if status == 200 and report["status"] == "inconsistent":
                raise RoundFailed(Outcome.WRONG_ANSWER, f"the verdict was healthy, but the replicas differ: {report}")
            if status != 200 or report["status"] != "consistent":
                return f"the check of shard {row['id']} gives {report}"
        return await self._unhealthy()

    async def _check_data(self) -> None:
        async with self._cluster.client(keyspace=KEYSPACE, timeout=self._cluster.patience_seconds) as client:
            found = {item.key: item.value async for item in client.scan()}
        lost = [self._data.pop(key) for key in sorted(self._may_be_lost - found.keys())]
        compare("a scan", found, self._data)
        for name in NAMES if lost else ():
            held, kept = _state([self._copies / name]), _state(self._set_aside(name))
            if dropped := [value for value in lost if value in held and value not in kept]:
                raise RoundFailed(
                    Outcome.DROPPED, f"{name} has dropped {len(dropped)} writes without setting them aside"
                )


def _state(directories: Iterable[Path]) -> bytes:
    return b"".join(read(path) for directory in directories for path in File.STATE.paths(directory))
