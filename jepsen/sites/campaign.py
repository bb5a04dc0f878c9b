"""Plays the rounds as an operator who follows the manual, and checks the promoted cluster after each.

Invariant: the operator never passes --force. After a refusal it starts the follower, frees the disk and tries again.
Invariant: each site is forbidden to serve from the first moment at which the manual promises that, until the operator
           begins a promotion that the manual allows.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, assert_never

from jepsen.sites import ledger
from jepsen.sites.ledger import KEPT, KEYSPACES, PROBE, Finding, Ledger, Records, State, later, shortfall
from jepsen.sites.rounds import Action, Kind, Round, Step
from jepsen.sites.site import POLL_SECONDS, Site
from jepsen.sites.stored import Stored
from jepsen.sites.witnesses import Violated, Witness
from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME

ROUND_SECONDS = 300.0
CLIENT_SECONDS = 3.0
FULL_DISK_SECONDS = 3.0  # for which the operator lets a promotion try without space
SHARDS_MAX = 6
FAULTS = ("kill-node", "pause-node", "kill-follower", "split")
FAULTS_MAX = 3  # of a site in a round. On a slow machine, more would keep the round from ending


@dataclass(slots=True)
class Report:
    rounds: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    moments: Counter[str] = field(default_factory=Counter)  # the conditions in which a change of sites began
    transactions: int = 0
    violations: list[Finding] = field(default_factory=list)


class Campaign:
    def __init__(
        self, folder: Path, seed: int, say: Callable[[str], None], *, faults: bool = True, program: Path | None = None
    ) -> None:
        """Without `faults`, each site has one node, and nothing happens but what the rounds name."""
        nodes = 3 if faults else 1
        self._active = Site(folder / "a", nodes, program)
        self._standby = Site(folder / "b", nodes, program, ("--initial-role", "standby"))
        self._sites = self._active, self._standby
        self._stored = Stored(self._active.archive)
        self._witnesses = {site: Witness(site, self._stored) for site in self._sites}
        self._copied: dict[Site, State] = {}  # a site's copy has nothing later
        self._rolled_back: set[Site] = set()  # in this round
        self._faults_left = dict.fromkeys(self._sites, 0)  # likewise
        self._is_between = False  # a demotion and its promotion
        self._journal = folder / "operator.log"
        self._doing = ""
        self._rng = random.Random(seed)
        self._say = say
        self._has_faults = faults
        self._ledger = Ledger()
        self._tasks = asyncio.TaskGroup()
        self._writers: asyncio.Task[None]
        self.report = Report()

    async def run(self, rounds: Sequence[Round]) -> Report:
        """Ends at the first violation."""
        await self._active.compile()
        async with AsyncExitStack() as stack:
            for site in self._sites:
                await stack.enter_async_context(site.cluster)
                stack.push_async_callback(site.kill)
            try:
                async with self._tasks:
                    await self._play(rounds)
                    self._tasks.cancel()
            except* Violated as group:
                self.report.violations += _findings(group)
                self._note(f"violated: {self.report.violations}")
        self.report.transactions = self._ledger.transactions
        return self.report

    async def _play(self, rounds: Sequence[Round]) -> None:
        now = asyncio.get_running_loop().time
        try:
            async with asyncio.timeout(ROUND_SECONDS) as limit:
                await self._set_up()
                for number, one in enumerate(rounds, start=1):
                    limit.reschedule((began := now()) + ROUND_SECONDS)
                    self._note(f"round {number}: {one}")
                    await self._round(one)
                    self.report.rounds[one.kind] += 1
                    self._say(f"round {number}: {one}; {now() - began:.0f} s, {self._ledger.transactions} transactions")
        except TimeoutError:
            raise Violated(("stuck", f"a round took over {ROUND_SECONDS:g} s, and ended at: {self._doing}")) from None

    def _note(self, text: str) -> None:
        with self._journal.open("a") as file:
            file.write(f"{datetime.now(UTC):%H:%M:%S.%f} {text}\n")

    def _begin(self, text: str) -> None:
        self._doing = text
        self._note(text)

    async def _set_up(self) -> None:
        site = self._active
        self._witnesses[self._standby].forbid("it has never been promoted")
        await site.split(DEFAULT_KEYSPACE_NAME, "m", SHARDS_MAX)
        for keyspace in KEYSPACES[1:]:
            await site.cluster.ask("n1", "PUT", f"/v1/keyspaces/{keyspace}", {})
        async with site.cluster.client(keyspace=ledger.LARGE) as kv:
            ballast = {key: self._rng.randbytes(ledger.BALLAST_VALUE_BYTES) for key in ledger.BALLAST}
            await kv.put_many(ballast, timeout=ROUND_SECONDS)
        await self._hand_over(site)
        self._writers = self._tasks.create_task(self._write(site))
        for one in self._sites:
            self._tasks.create_task(self._witnesses[one].watch())
        await self._steps([("settle", "standby"), ("copy", "active"), ("copy", "standby")])
        for one in self._sites if self._has_faults else ():
            self._tasks.create_task(self._inject(one))

    async def _write(self, site: Site) -> None:
        await self._ledger.write(partial(site.cluster.client, timeout=CLIENT_SECONDS))

    def _sometimes(self) -> bool:
        return self._has_faults and self._rng.random() < 0.5

    # -- a round

    async def _round(self, plan: Round) -> None:
        old, new = self._active, self._active if plan.kind == "undo" else self._standby
        self._rolled_back.clear()
        self._faults_left = dict.fromkeys(self._sites, FAULTS_MAX)
        await self._steps(plan.before)
        await self._leave(old, plan.kind)
        self._is_between = True
        await self._steps(plan.between)
        self._is_between = False
        await self._hand_over(new)
        safe, is_planned = self._stored.safe, plan.kind in ("switch", "undo")
        self._witnesses[new].allow()
        issued = dict(self._ledger.revisions)
        promoted = await self._promote(new, *() if is_planned else ("--failover",))
        self._writers.cancel()
        await asyncio.wait([self._writers])
        if new is old:  # its writers may have seen new revisions already, which each shard counts for itself
            self._ledger.revisions = issued
        state = await self._check(new, promoted, self._ledger.acknowledged if is_planned else safe, plan.kind)
        if old not in self._rolled_back:  # a failover gives up the rest of its writes
            kept = {writer: min(version, state[writer]) for writer, version in self._ledger.acknowledged.items()}
            self._witnesses[old].reset(kept)
        self._witnesses[new].reset(state)
        self._ledger.begin_term(state)
        self._writers = self._tasks.create_task(self._write(new))
        if new is not old:
            self._active, self._standby = new, old
            if plan.kind == "failover" or (plan.kind == "live-failover" and self._sometimes()):
                await self._bring_back(old)
            await self._give_up(old)
        if not self._sometimes():
            await self._step("write", new)

    async def _leave(self, site: Site, kind: Kind) -> None:
        if kind == "rollback":
            await self._outgrow_copy(site)
        self._stored.read()
        moments = {
            "no-cut": not self._stored.based,
            "some-bases": 0 < len(self._stored.based) < len(KEYSPACES),
            "full-disk": any(one.is_full for one in self._sites),
            "dead-follower": not all(one.has_follower for one in self._sites),
        }
        self.report.moments.update(name for name, holds in moments.items() if holds)
        if kind in ("switch", "undo"):
            await self._demote(site, may_stop_fenced=kind == "undo")
        elif kind == "failover":
            self._begin(f"{site.name}: lost")
            await site.kill()
        elif kind == "rollback":
            await self._step("roll-back", site)
            await self._try_returned(site)

    async def _outgrow_copy(self, site: Site) -> None:
        """Nothing can show a rollback that has lost no stored cut."""
        self._begin(f"{site.name}: waiting for a cut that its copy lacks")
        self._stored.read()
        if not shortfall(self._copied[site], self._stored.safe):
            await self._mend(site)
            await self._until(lambda: bool(shortfall(self._copied[site], self._stored.safe)))

    async def _hand_over(self, site: Site) -> None:
        self._stored.hand_over((await site.get("/v1/routes"))["cluster_id"])

    async def _bring_back(self, site: Site) -> None:
        self._begin(f"{site.name}: returns")
        await site.kill()
        self._witnesses[site].forbid("it has restarted after a failover")
        await site.start()
        await self._try_returned(site)

    async def _try_returned(self, site: Site) -> None:
        """Give the probes their chance, before the operator demotes it."""
        # An owner that is back in the standby's role is no different from one whose promotion was interrupted.
        may_be_promoted = (await site.role() == "standby" and site is self._active) or self._is_between
        await self._await_probes(site)
        if self._sometimes() and not may_be_promoted:
            await self._step("promote-early", site)

    async def _await_probes(self, site: Site) -> None:
        goal = self._witnesses[site].refusals + 4 * len(site.cluster.nodes)
        await self._until(lambda: self._witnesses[site].refusals >= goal)

    async def _give_up(self, site: Site) -> None:
        """Let a site that has been replaced become the standby."""
        if await site.role() not in ("active", "fenced"):
            return
        if not self._sometimes():
            self._begin(f"{site.name}: waiting for its follower to fence it")
            await site.set_follower(runs=True)
            while await site.role() == "active":  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
        await self._demote(site)

    # -- the operator's commands

    async def _command(self, site: Site, *arguments: str, kill_after: float | None = None) -> Any:
        self._begin(f"{site.name}: {' '.join(arguments)}")
        answer = await site.command(*arguments, kill_after=kill_after)
        self._begin(f"{site.name}: {' '.join(arguments)}: {answer or ''} {site.last_error}")
        self.report.faults["kill-command"] += site.last_error == "killed"
        return answer

    def _interruption(self) -> float | None:
        return self._rng.uniform(0.4, 2) if self._sometimes() else None

    async def _demote(self, site: Site, *, may_stop_fenced: bool = False) -> None:
        kill_after = self._interruption()
        while await self._command(site, "demote", kill_after=kill_after) is None:
            if (role := await site.role()) == "fenced" and may_stop_fenced:
                return
            if role == "standby":  # the command was killed after its work, and the follower has gone on
                break
            kill_after = None
        self._witnesses[site].forbid("it was demoted")

    async def _promote(self, site: Site, *options: str) -> dict[str, Any]:
        kill_after = FULL_DISK_SECONDS if site.is_full else self._interruption()
        while (answer := await self._command(site, "promote", *options, kill_after=kill_after)) is None:
            if kill_after is None or site.is_full:
                await self._mend(site)
            kill_after = None
        if site.is_full:
            await self._mend(site)
        return dict(answer)

    async def _mend(self, site: Site) -> None:
        if site.is_full:
            self._note(f"{site.name}: its disk gets space")
            await site.kill()
            site.is_full = False
            await site.start()
        await site.set_follower(runs=True)

    # -- steps and faults

    async def _steps(self, steps: Sequence[Step]) -> None:
        for action, side in steps:
            await self._step(action, self._active if side == "active" else self._standby)

    async def _step(self, action: Action, site: Site) -> None:
        self._begin(f"{site.name}: {action}")
        match action:
            case "write" | "await-cut" | "await-archive" | "settle":
                return await self._wait(action)
            case "start-follower" | "slow-follower" | "stop-follower":
                site.is_slow = action == "slow-follower"
                await site.set_follower(runs=False)
                await site.set_follower(runs=action != "stop-follower")
            case "restart" | "fill-disk":
                await site.kill()
                site.is_full |= action == "fill-disk"
                await site.start()
                await site.role()
            case "copy":
                await site.copy()
                self._copied[site] = self._ledger.attempted
            case "roll-back":
                await self._roll_back(site)
            case "promote-early":
                if await self._command(site, "promote") is not None:
                    await self._await_probes(site)
                    raise Violated(("two active", f"site {site.name} was promoted, although no site was demoted"))
            case "check-promotion":
                await self._command(site, "promote", "--check")
            case _:
                assert_never(action)
        self.report.faults[action] += 1

    async def _wait(self, action: Action) -> None:
        if action == "write":
            return await self._ledger.progress(KEPT)
        await self._mend(self._active)
        if action == "await-cut":
            return await self._until(lambda: bool(self._stored.based))
        if action == "settle":
            await self._mend(self._standby)
        await self._ledger.progress(1)
        goal, witness = dict(self._ledger.acknowledged), self._witnesses[self._standby]
        return await self._until(lambda: not shortfall(witness.held if action == "settle" else self._stored.safe, goal))

    async def _until(self, holds: Callable[[], bool]) -> None:
        self._stored.read()
        while not holds():
            await asyncio.sleep(POLL_SECONDS)
            self._stored.read()

    async def _roll_back(self, site: Site) -> None:
        await site.kill()
        await site.put_copy_back()
        self._rolled_back.add(site)
        self._witnesses[site].reset(ledger.EMPTY)
        self._witnesses[site].forbid("it was rolled back")
        await site.start()
        if site is self._standby:
            await self._try_returned(site)
            await self._give_up(site)

    async def _inject(self, site: Site) -> None:
        """Until cancelled. Each fault is healed before the next."""
        while True:
            await asyncio.sleep(self._rng.uniform(1, 8))
            if not self._faults_left[site]:
                continue
            self._faults_left[site] -= 1
            fault, seconds = self._rng.choice(FAULTS), self._rng.uniform(0, 3)
            node = self._rng.choice(list(site.cluster.nodes))
            self._note(f"{site.name}: fault {fault}" + (f" {node} for {seconds:.1f} s" if "node" in fault else ""))
            if fault == "kill-node":
                await site.kill_node(node, seconds)
            elif fault == "pause-node":
                await site.pause_node(node, seconds)
            elif fault == "kill-follower":
                await site.kill_follower()
            elif not await site.split(DEFAULT_KEYSPACE_NAME, self._rng.choice("cfjpsv"), SHARDS_MAX):
                continue
            self.report.faults[fault] += 1

    # -- the promoted cluster

    async def _check(self, site: Site, promoted: dict[str, Any], owed: State, kind: Kind) -> State:
        """Returns what it holds."""
        self._begin(f"{site.name}: reading what it was promoted with")
        state: State = {}
        findings: list[Finding] = []
        for keyspace in KEYSPACES:
            records, revisions = await _read(site, keyspace)
            cut = self._named_cut(promoted["cuts"].get(keyspace))
            findings += ledger.check_contents(keyspace, records, cut)
            findings += self._ledger.check_revisions(keyspace, revisions)
            state |= ledger.state_of(keyspace, records)
            if cut is not None:  # it may have been stored during the promotion
                self._stored.safe = later(self._stored.safe, ledger.state_of(keyspace, cut))
        if lack := shortfall(state, owed):
            if kind in ("switch", "undo"):
                findings.append(("lost", f"the {kind} has lost acknowledged writes: {lack}"))
            else:
                findings.append(("lost a cut", f"the failover has lost writes that the archive has: {lack}"))
        if lack := shortfall(state, self._witnesses[site].held):
            findings.append(("went back", f"site {site.name} was promoted with less than it held: {lack}"))
        if findings:
            raise Violated(*findings)
        return state

    def _named_cut(self, named: dict[str, Any] | None) -> Records | None:
        """A promotion names none for the site's own data, or if it has only finished one that was interrupted."""
        return self._stored.records(named["series"], named["number"]) if named else None


async def _read(site: Site, keyspace: str) -> tuple[Records, list[int]]:
    """Its records, and the revision of a new write in each shard."""
    while True:
        with suppress(KVError):
            async with site.cluster.client(keyspace=keyspace, timeout=CLIENT_SECONDS) as kv:
                records = {one.key: (one.value, one.mod_revision) async for one in kv.scan()}
                return records, [await kv.put(route.start + PROBE, "") for route in await kv.routes()]
        await asyncio.sleep(POLL_SECONDS)


def _findings(error: BaseException) -> list[Finding]:
    if isinstance(error, BaseExceptionGroup):
        return [finding for one in error.exceptions for finding in _findings(one)]
    assert isinstance(error, Violated)
    return list(error.findings)
