"""One round: write, damage one block on one node, follow up, check every kind of answer, and await the repair.

Invariant: a round's plan depends only on the campaign's seed and the round's number. The block that is hit also depends
           on the files, and so on timing.
Invariant: a round passes only if it leaves three equal replicas of every shard, so the next one can use its cluster.
"""

import asyncio
import random
import shutil
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from jepsen.damage.answers import Answers
from jepsen.damage.blocks import Kind
from jepsen.damage.cluster import NAMES, SupervisedCluster
from jepsen.damage.copy_plans import CopyPlan
from jepsen.damage.inject import Damage, Damager, File, Harm, paused, read, remaining_faults
from jepsen.damage.model import KEYSPACE, Model, random_key
from jepsen.damage.outcomes import Outcome, RoundFailed
from jepsen.damage.scrub_watch import ScrubWatch, findings, unrepaired
from kvstore.client import Client

FILE_WEIGHTS = {File.STATE: 6, File.LOG: 3, File.JOURNAL: 1}
HARM_WEIGHTS = {
    Harm.FLIPPED_BIT: 4,
    Harm.ZEROED_SECTOR: 1,
    Harm.ZEROED_PAGE: 1,
    Harm.MISDIRECTED_WRITE: 2,
    Harm.LOST_WRITE: 2,
}
NEW_KEYS, CHANGED_KEYS = 12, 16  # per round
TRANSFER_ATTEMPTS = 3


class NodeState(StrEnum):
    RUNNING = "running"
    STOPPED = "stopped"
    KILLED = "killed"


class FollowUp(StrEnum):
    RESTART = "restart"
    WRITES = "writes"
    SPLIT = "split"
    MOVE = "move"
    TRANSFER = "transfer"
    BACKUP = "backup"


@dataclass(frozen=True, slots=True)
class RoundPlan:
    file: File
    kind: Kind | None  # None = any that the file has
    harm: Harm
    state: NodeState
    leads: bool  # whether the damaged node leads the shards, before the damage and after its restart
    follow_up: FollowUp
    reads_first: bool  # otherwise the follow-up is the first to meet the damage

    @classmethod
    def draw(cls, rng: random.Random, files: Sequence[File] = tuple(File), kind: Kind | None = None) -> RoundPlan:
        (file,) = rng.choices(files, [FILE_WEIGHTS[file] for file in files])
        (harm,) = rng.choices(list(HARM_WEIGHTS), list(HARM_WEIGHTS.values()))
        (state,) = rng.choices(list(NodeState), (2, 1, 1))
        return cls(file, kind, harm, state, rng.random() < 0.5, rng.choice(list(FollowUp)), rng.random() < 0.5)


@dataclass(slots=True)
class Result:
    number: int
    plan: RoundPlan | CopyPlan
    outcome: Outcome = Outcome.NOT_SET_UP
    damage: Damage | None = None
    fault: str = ""  # in place of a damage, once a round of copy_rounds.py has begun its own
    detail: str = ""  # of that fault
    reason: str = ""  # of a failure
    exits: list[str] = field(default_factory=list)
    findings: list[dict[str, Any]] = field(default_factory=list)  # the damaged node's own
    found_by_check: bool = False  # a consistency check found what reads and the scrub had not
    seconds: float = 0.0


class Round:
    def __init__(
        self, cluster: SupervisedCluster, client: Client, model: Model, damager: Damager, result: Result, seed: str
    ) -> None:
        assert isinstance(result.plan, RoundPlan)
        self._cluster = cluster
        self._victim = cluster.victim
        self._node = cluster[cluster.victim]
        self._model = model
        self._damager = damager
        self._result = result
        self._plan = result.plan
        self._rng = random.Random(f"{seed} steps")
        self._damage_rng = random.Random(f"{seed} damage")
        self._answers = Answers(cluster, client, model, random.Random(f"{seed} answers"))
        self._damaged_ms = 0
        self._scrub = ScrubWatch(running=self._plan.state is NodeState.RUNNING)
        self._node_id = ""
        self._saw_rebuild = False

    async def run(self) -> None:
        """Fill in the result. Raises RoundFailed or KVError."""
        await self._prepare()
        await self._damage()
        if self._plan.reads_first:
            await self._answers.check_all()
        await self._follow_up()
        await self._answers.check_all()
        if self._plan.file is File.JOURNAL and self._plan.state is NodeState.RUNNING:
            await self._restart(signal.SIGKILL)  # only a start reads the journal
        await self._cluster.wait(self._unrepaired, Outcome.NOT_REPAIRED)
        self._result.outcome = await self._outcome()

    async def _prepare(self) -> None:
        self._cluster.exits = self._result.exits
        self._damager.remember()
        await self._lead(self._victim if self._plan.leads else self._rng.choice(self._cluster.healthy))
        await self._model.write(self._rng, new=NEW_KEYS, old=self._model.sample(self._rng, CHANGED_KEYS))
        _, last_value = await self._answers.put_for_retry()

        async def unflushed() -> str | None:
            if not any(last_value in read(path) for path in File.STATE.paths(self._node.data)):
                return f"the last write is not in the state file of {self._victim}"
            if (status := await self._status()) is None:
                return f"{self._victim} does not answer"
            self._node_id = status["node_id"]
            return None

        await self._cluster.wait(unflushed, Outcome.NOT_SET_UP)

    async def _damage(self) -> None:
        plan = self._plan
        running = plan.state is NodeState.RUNNING
        if not running:
            how = signal.SIGTERM if plan.state is NodeState.STOPPED else signal.SIGKILL
            await self._cluster.take_down(self._victim, how)
        with paused(self._node.pid if running else None):
            self._damaged_ms = time.time_ns() // 1_000_000
            # A lost write needs a block that has changed since an earlier copy, and a small file has no branch.
            choices = ((plan.harm, plan.kind), (Harm.FLIPPED_BIT, plan.kind), (Harm.FLIPPED_BIT, None))
            attempts = (self._damager.damage(self._damage_rng, plan.file, harm, kind) for harm, kind in choices)
            damage = self._result.damage = next(filter(None, attempts), None)
        if damage is None:
            raise RoundFailed(Outcome.NOT_SET_UP, f"the {plan.file} has no live block")
        self._answers.suspects = self._model.keys_in(damage.keys)
        if running:
            await self._status()
        else:
            await self._start()

    async def _start(self) -> None:
        async def down() -> str | None:
            return None if await self._status() else f"{self._victim} has not started"

        await self._cluster.bring_up(self._victim)
        await self._cluster.wait(down, Outcome.NOT_REPAIRED)
        if self._plan.leads:
            await self._lead(self._victim)

    async def _restart(self, how: signal.Signals) -> None:
        await self._cluster.take_down(self._victim, how)
        await self._start()

    async def _data_shards(self) -> list[dict[str, Any]]:
        return [row for row in await self._cluster.shards() if row["keyspace"] == KEYSPACE]

    async def _lead(self, name: str) -> None:
        """Try to make the node the leader of the data's shards. A damaged one may refuse."""
        for _ in range(TRANSFER_ATTEMPTS):
            paths = [f"/v1/shards/{row['id']}/transfer" for row in await self._data_shards() if row["leader"] != name]
            answers = await asyncio.gather(*(self._cluster.administer("POST", path, {"node": name}) for path in paths))
            if all(status == 200 for status, _ in answers):
                return
            await asyncio.sleep(0.2)

    # -- follow-ups

    async def _follow_up(self) -> None:
        match self._plan.follow_up:
            case FollowUp.RESTART:
                await self._restart(self._rng.choice((signal.SIGTERM, signal.SIGKILL)))
            case FollowUp.WRITES:
                await self._model.write(self._rng, new=NEW_KEYS, old=self._answers.some_keys())
            case FollowUp.SPLIT:
                await self._split()
            case FollowUp.MOVE:
                await self._move()
            case FollowUp.TRANSFER:
                await self._lead(self._rng.choice(self._cluster.healthy) if self._plan.leads else self._victim)
            case FollowUp.BACKUP:
                await self._back_up()

    async def _suspect_shard(self) -> tuple[int, str]:
        """A key on the damaged page, if there is one, and the shard that it divides."""
        key = self._rng.choice(self._answers.suspects or [random_key(self._rng)]).rstrip(b"-").decode()
        return shard_divided_by(key, await self._data_shards())

    async def _split(self) -> None:
        shard, key = await self._suspect_shard()
        await self._cluster.insist("POST", f"/v1/shards/{shard}/split", {"at": key})

    async def _move(self) -> None:
        """Move a healthy node's replica to a fourth node and back. It is then a copy, perhaps of the damaged one."""
        cluster, name = self._cluster, f"spare-{self._result.number}"
        shard, _ = await self._suspect_shard()
        spare = cluster.joining(name)
        await cluster.bring_up(name)
        replicas = f"/v1/shards/{shard}/replicas"
        await cluster.insist("POST", replicas, {"node": name})
        for leaver in (cluster.healthy[1], name):  # a removal first builds a replacement, if one is needed
            await cluster.insist("DELETE", f"{replicas}/{leaver}", done=404)
        await cluster.insist("POST", f"/v1/members/{name}/drain")

        async def in_use() -> str | None:
            used = [row["id"] for row in await cluster.shards() if any(one["node"] == name for one in row["replicas"])]
            return f"the drained {name} still has replicas of the shards {used}" if used else None

        await cluster.wait(in_use, Outcome.NOT_REPAIRED)
        await cluster.take_down(name, signal.SIGKILL)
        await cluster.insist("DELETE", f"/v1/members/{name}", done=404)
        del cluster.nodes[name]
        shutil.rmtree(spare.data)

    async def _back_up(self) -> None:
        cluster, path = self._cluster, self._cluster.folder / "backup"
        arguments = ("backup", str(path), "--only", KEYSPACE, "--endpoints", ",".join(cluster.endpoints))
        log = cluster.folder / "kvctl.log"
        if why := await cluster.program.kvctl(*arguments, log=log, seconds=cluster.patience_seconds):
            raise RoundFailed(Outcome.NO_ANSWER, f"the backup failed: {why}")
        self._answers.check_backup(path)
        shutil.rmtree(path)

    # -- the repair

    async def _status(self) -> dict[str, Any] | None:
        """Fetch the victim's status and record the progress of the repair."""
        status: dict[str, Any] | None = await self._cluster.get(self._victim, "/v1/status")
        if status is not None and self._damaged_ms:
            self._saw_rebuild |= any(row["damaged"] for row in status["shards"])
            self._result.findings = [one for one in findings(status) if one["found_ms"] >= self._damaged_ms]
            if self._cluster.program.scrub_seconds:
                self._scrub.see(status)
        return status

    async def _unrepaired(self) -> str | None:
        """The scrub gets its chance before the consistency check, which also repairs."""
        return (
            await self._unscrubbed()
            or await self._incomplete()
            or await self._inconsistent()
            or await self._broken_pages()
            or await self._unreadable()
            or await self._incomplete()
        )

    async def _unscrubbed(self) -> str | None:
        if await self._status() is None:
            return f"{self._victim} does not answer"
        if self._cluster.program.scrub_seconds and not self._scrub.scrubbed:
            return "no scrub has finished since the damage"
        return None

    async def _incomplete(self) -> str | None:
        if why := await self._cluster.incomplete():
            return why
        rows = await self._cluster.shards()
        for name in NAMES:
            if (status := await self._cluster.get(name, "/v1/status")) is None:
                return f"{name} does not answer"
            if findings(status) and name != self._victim:
                raise RoundFailed(Outcome.SPREAD, f"{name} reports damage: {findings(status)[0]}")
            if waiting := unrepaired(status):
                return f"{name} has an unrepaired finding: {waiting[0]}"
            serving = {row["id"] for row in status["shards"] if not row["damaged"] and row["role"] != "failed"}
            if serving != {row["id"] for row in rows}:
                return f"{name} has working replicas of the shards {sorted(serving)}, not of all {len(rows)}"
        return None

    async def _inconsistent(self) -> str | None:
        shards = [row["id"] for row in await self._cluster.shards()]
        answers = await asyncio.gather(*(self._cluster.administer("POST", f"/v1/shards/{one}/check") for one in shards))
        problem = None
        for shard, (status, report) in zip(shards, answers, strict=True):
            if status != 200 or report["status"] != "consistent":
                self._result.found_by_check |= status == 200 and report["status"] == "inconsistent"
                problem = f"the check of shard {shard} gives {report}"
        return problem

    async def _broken_pages(self) -> str | None:
        if (status := await self._status()) is None:
            return f"{self._victim} does not answer"
        first_indexes = {row["id"]: row["first_index"] for row in status["shards"]}
        with paused(self._node.pid if self._node.running else None):
            return next(remaining_faults(self._node.data, first_indexes), None)

    async def _unreadable(self) -> str | None:
        """The replicas are equal, so what one holds, all hold."""
        return None if await self._answers.scan_through(self._victim) else f"{self._victim} does not answer a scan"

    async def _outcome(self) -> Outcome:
        status = await self._status()
        repairs = {one["repair"] for one in self._result.findings}
        if status is not None and status["node_id"] != self._node_id:
            return Outcome.REPLACED
        if self._result.exits:
            return Outcome.CRASHED
        if "rewritten" in repairs:
            return Outcome.REWRITTEN
        return Outcome.REBUILT if repairs or self._saw_rebuild or self._result.found_by_check else Outcome.HARMLESS


def shard_divided_by(key: str, rows: list[dict[str, Any]]) -> tuple[int, str]:
    """The shard and the key. If an earlier round has split at that key, it is one just after it. Raises RoundFailed."""
    shards = {row["start"]: row["id"] for row in rows}
    while key in shards:
        key += "0"
    if not (starts := [start for start in shards if start < key]):
        raise RoundFailed(Outcome.NO_ANSWER, f"the shard of {key} is not listed")
    return shards[max(starts)], key
