"""The placement driver: where the meta group is led, it keeps the view, lets the schedulers decide, and acts.

It begins with nothing but the records of the meta group: nodes report to it within a second, and before all that are
alive have, it decides nothing. What the driver before it had begun shows in the shards (a learner too many) and is
finished or taken back by repair. So nothing of the view or the operators need survive; what operators there were is
written down for people (history).

Invariant: a step is carried out by a request to the shard's leader with the epoch that was observed; it is done when
           a report shows it, and asked for again until then.
Invariant: after `close` no task of the driver is left.
Called by: coordinator, once a round.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Protocol

from msgspec import json

from kvstore.base.errors import Conflict, Invalid, KVError, NotFound, Overloaded, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.operations import Cas, Put
from kvstore.meta.desired_state import DesiredState
from kvstore.meta.keyspaces import KeyspaceRecord
from kvstore.meta.members import MemberRecord
from kvstore.placement.drain_pace import DrainPace
from kvstore.placement.execution.controller import HISTORY_MAX, OperatorController
from kvstore.placement.history import SAVE_SECONDS, History
from kvstore.placement.model.operators import Kind, Operator, Plan, State, StepKind
from kvstore.placement.model.safety import has_quorum
from kvstore.placement.model.view import Health, NodeView, View, shard_view
from kvstore.placement.replica_gc import gone
from kvstore.placement.reports import NodeReport, ShardReport
from kvstore.placement.schedulers.drain import BLOCKED_MAX, drain_state, take_off, work_left
from kvstore.placement.schedulers.merge import merge_into

logger = logging.getLogger(__name__)

WARM_UP_SECONDS = 10.0  # nodes that are alive and do not report are waited for so long
SILENT_SECONDS = 30.0  # a node that is alive and has not reported for so long gets nothing: it may lead whatever it got
RETRY_SECONDS = 0.5
SCATTERS_MAX = 16
FOUND_SECONDS = 2.0  # between two times that the founders of a keyspace are told
TURN_SECONDS = 0.05  # how soon it goes on when a step is seen to be done
DECIDING_MAX = 0.25  # of the loop's time: with thousands of shards the schedulers take tens of milliseconds each time

JUST_BEGUN = "the placement driver has just started and is waiting for node reports; try again"
UNKNOWN = "it has had no leader since the placement driver started: too few of its nodes are up"

Down = Callable[[str], float | None]


class Actions(Protocol):
    """What is asked of a shard's leader. Each raises KVError; the answer holds how the shard is then, where that is
    known. `conf`: only on this membership."""

    async def add_learner(self, shard: int, node: str, conf: int) -> ShardReport | None: ...
    async def promote(self, shard: int, node: str, conf: int, *, other: str) -> ShardReport | None:
        """`other`: the voter that goes in the same change; "" = none."""

    async def remove(self, shard: int, node: str, conf: int) -> ShardReport | None: ...
    async def transfer(self, shard: int, node: str) -> ShardReport | None: ...
    async def split(self, shard: int, version: int, *, by_load: bool) -> ShardReport | None:
        """`by_load`: so that both halves are as busy, and not as large."""

    async def merge(self, source: int, target: int) -> ShardReport | None: ...
    async def found(self, record: KeyspaceRecord) -> object:
        """Tell the founders of a keyspace."""

    async def remember(self, writes: Sequence[Put | Cas]) -> None:
        """Write records of the meta group, all or none."""


class PlacementDriver:
    """One term of office; see the module."""

    def __init__(
        self,
        actions: Actions,
        *,
        now: float,
        first_id: int = 1,
        history: History | None = None,
        clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`now`: seconds on a clock that only rises. `first_id`: above those of all drivers before.
        `clock`: seconds, by which it is seen how long it takes to decide."""
        self.view = View()
        self.view.now = now
        self.controller = OperatorController(self.view, first_id=first_id)
        self._history = history or History()
        self.controller.on_change = self._history.note
        self._told: dict[int, bytes] = {}  # by id, of operators that have ended, as JSON: they never change again
        self._save_at = now + SAVE_SECONDS
        self._saving: asyncio.Task[None] | None = None
        self._found_at = now
        self._founding: dict[int, asyncio.Task[None]] = {}  # by shard
        self._actions = actions
        self._began = now
        self._clock = clock
        self._decide_at = 0.0  # on that clock
        self._heard: dict[str, float] = {}  # nodes that have reported in full -> when they reported last
        self._leaderless: dict[str, tuple[int, ...]] = {}  # node -> shards of its replicas that hear no leader
        self._disks: dict[str, dict[str, Any]] = {}  # node -> fields of NodeView, as it reported
        self._ranks: dict[int, tuple[int, int, int]] = {}  # shard -> (version, term, conf) as observed
        self._whole: dict[int, int] = {}  # shards that could not be split: the size at which it is tried again
        self._drains: dict[str, DrainPace] = {}  # by node
        self._tasks: dict[int, asyncio.Task[None]] = {}  # operator -> its step under way
        self._turn_handle: asyncio.TimerHandle | None = None
        self._broken: BaseException | None = None  # what a turn or a step ran into; told by the next round

    async def close(self) -> None:
        """The meta group is led elsewhere, or the node stops."""
        if self._turn_handle is not None:
            self._turn_handle.cancel()
        tasks = [*self._tasks.values(), *self._founding.values(), *([self._saving] if self._saving is not None else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # -- what is observed ------------------------------------------------------------------------------------------

    def hear(self, report: NodeReport) -> bool:
        """Take a node's report over; returns whether a full one is wanted."""
        if not report.full and report.node not in self._heard:
            return True
        self._heard[report.node] = self.view.now
        self._leaderless[report.node] = report.leaderless
        self.view.stopped[report.node] = frozenset(report.stopped)
        self._disks[report.node] = {
            "capacity_bytes": report.capacity_bytes,
            "used_bytes": _rounded(report.used_bytes),
            "disk_full": report.disk_full,
            "disk_slow": report.disk_slow,
        }
        for shard, term in report.given_up:
            self._given_up(shard, term, report.node)
        if report.full:
            led = {one.descriptor.id for one in report.led}
            for known_shard in list(self.view.shards.values()):
                if known_shard.leader == report.node and known_shard.id not in led:
                    self.view.put_shard(replace(known_shard, leader=None))
        for one in report.led:
            self._see(one)
        if any(one.descriptor.id in self.view.running for one in report.led):
            self._hurry()
        return False

    def gone(self, report: NodeReport) -> tuple[tuple[int, int], ...]:
        """(shard, replica id) of the orphans that it names and that are no members any more."""
        return tuple(gone(report.node, report.orphans, self.view.shards, self.view.ranges))

    def _given_up(self, shard: int, term: int, node: str) -> None:
        known = self.view.shards.get(shard)
        if known is not None and known.leader == node and self._ranks[shard][1] <= term:
            self.view.put_shard(replace(known, leader=None))

    def _see(self, report: ShardReport) -> None:
        descriptor = report.descriptor
        rank = (descriptor.version, report.term, descriptor.conf)
        if rank < self._ranks.get(descriptor.id, (0, 0, 0)):
            return
        holder = self.view.ranges.holder(descriptor.start)
        if holder is not None and holder.id != descriptor.id and holder.version > descriptor.version:
            return  # it is over; the leader of one that was left behind does not know it yet
        self._ranks[descriptor.id] = rank
        self.view.put_shard(
            shard_view(
                descriptor,
                leader=report.leader,
                joint=report.joint,
                data_bytes=report.data_bytes,
                reads=report.reads,
                writes=report.writes,
                silent=report.silent,
                behind=report.behind,
                splittable=report.data_bytes >= self._whole.get(descriptor.id, 0),
            )
        )
        for other in list(self.view.ranges.within(self.view.shards[descriptor.id])):
            if other.version < descriptor.version:
                self._on_over(other.id, descriptor.id)

    def _on_over(self, shard: int, target: int) -> None:
        logger.info("shard %d: merged into shard %d", shard, target)
        self.controller.on_over(shard, target)
        self.view.drop_shard(shard)
        self._ranks.pop(shard, None)
        self._whole.pop(shard, None)

    def _look_at_nodes(
        self, members: Collection[MemberRecord], removed: Collection[str], desired: DesiredState, down: Down
    ) -> None:
        view = self.view
        view.set_rules(desired.thresholds, desired.factors)
        draining = set(desired.draining.values())
        seen = []
        for record in members:
            before = view.nodes.get(record.node)
            silence = down(record.node)
            seen.append(
                NodeView(
                    id=record.node,
                    name=record.name,
                    zone=record.labels.get("zone", ""),
                    host=record.labels.get("host", ""),
                    health=Health.UP if silence is None else Health.DOWN,
                    down_since=_since(before, view.now, silence),
                    draining=record.node in draining,
                    silent=view.now - self._heard.get(record.node, float("-inf")) > SILENT_SECONDS,
                    **self._disks.get(record.node, {}),
                )
            )
        for node in removed:
            before = view.nodes.get(node) or NodeView(id=node, name=node[:8])
            seen.append(replace(before, health=Health.REMOVED, draining=False))
        view.put_nodes(seen)
        self._time_drains()

    def _time_drains(self) -> None:
        for node in self.view.nodes.values():
            if not node.draining:
                self._drains.pop(node.id, None)
            elif self.ready:
                pace = self._drains.setdefault(node.id, DrainPace())
                pace.look(self.view.now, work_left(self.view, node.id))

    @property
    def ready(self) -> bool:
        """Whether enough has been heard to decide."""
        if self.view.now - self._began >= WARM_UP_SECONDS:
            return bool(self._heard)
        up = [node.id for node in self.view.nodes.values() if node.health == Health.UP]
        return bool(up) and self._heard.keys() >= set(up)

    # -- what is done ----------------------------------------------------------------------------------------------

    def round(
        self,
        now: float,
        *,
        members: Collection[MemberRecord],
        removed: Collection[str],
        desired: DesiredState,
        down: Down,
        keyspaces: Collection[KeyspaceRecord] = (),
    ) -> None:
        """Observe, decide, act. `down`: for how many seconds a node (by id) is believed to be down; None = it is up."""
        if self._broken is not None:
            raise self._broken
        self.view.now = now
        self._look_at_nodes(members, removed, desired, down)
        self._turn()
        if now >= self._save_at and (self._saving is None or self._saving.done()):
            self._save_at = now + SAVE_SECONDS
            self._save()
        if self.ready and now >= self._found_at:
            self._found_at = now + FOUND_SECONDS
            self._found([record for record in keyspaces if record.shard not in self.view.shards])

    def _found(self, records: Collection[KeyspaceRecord]) -> None:
        """The first shards that nobody leads yet: who created them has not told all founders."""
        for record in records:
            if record.shard not in self._founding:
                task = asyncio.get_running_loop().create_task(self._tell_founders(record), name="keyspace")
                task.add_done_callback(self._on_task_done)
                self._founding[record.shard] = task

    async def _tell_founders(self, record: KeyspaceRecord) -> None:
        try:
            await self._actions.found(record)
        except KVError as error:
            logger.info("cannot bootstrap keyspace %s: %s", record.name, error.message)
        finally:
            del self._founding[record.shard]

    def _save(self) -> None:
        writes, states = self._history.news(lambda operator: operator.told(self.view))
        if not writes:
            return

        async def save() -> None:
            try:
                await self._actions.remember(writes)
            except KVError as error:
                logger.debug("cannot save the operator history: %s", error.message)  # and again, with what is new then
            else:
                self._history.confirmed(states)

        self._saving = asyncio.get_running_loop().create_task(save(), name="operators-history")
        self._saving.add_done_callback(self._on_task_done)

    def _hurry(self) -> None:
        """A step may be done: look before the next round."""
        if self._turn_handle is None:
            self._turn_handle = asyncio.get_running_loop().call_later(TURN_SECONDS, self._early_turn)

    def _early_turn(self) -> None:
        self._turn_handle = None
        try:
            self._turn()
        except Exception as error:
            self._broken = error  # a loop would only log it

    def _turn(self) -> None:
        if not self.ready:
            return
        self._go_on()
        began = self._clock()
        if began < self._decide_at:
            return  # what is under way goes on; the next round decides, if no report comes before
        for operator in self.controller.decide():
            plan = operator.plan
            logger.info("shard %d: %s: %s", plan.shard, plan.kind, plan.reason)
            self._act(operator)
        ended = self._clock()
        self._decide_at = ended + (ended - began) * (1 / DECIDING_MAX - 1)

    def _go_on(self) -> None:
        """With the operators whose step is done, and those that have ended."""
        for operator in self.controller.observe():
            self._drop_task(operator.id)
            self._act(operator)
        for number in [one for one in self._tasks if one not in self.controller.running]:
            self._drop_task(number)

    def _drop_task(self, operator: int) -> None:
        task = self._tasks.pop(operator, None)
        if task is not None:
            task.cancel()

    def _act(self, operator: Operator) -> None:
        task = asyncio.get_running_loop().create_task(self._carry_out(operator), name=f"operator-{operator.id}")
        task.add_done_callback(self._on_task_done)
        self._tasks[operator.id] = task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._broken = error

    async def _carry_out(self, operator: Operator) -> None:
        """Ask for the operator's step until it is done, observed or given up; ends by cancellation, mostly."""
        step = operator.step
        while operator.state == State.RUNNING and operator.step == step:
            try:
                seen = await self._ask(operator)
                if seen is not None:
                    self._see(seen)
                    self._hurry()
            except KVError as error:
                final = isinstance(error, Invalid)
                if final and operator.state == State.RUNNING:  # else its shard may be over by now
                    self._note_refusal(operator)
                    logger.info("shard %d: %s: %s", operator.plan.shard, operator.plan.kind, error.message)
                self.controller.refused(operator, error.message, final=final)
            await asyncio.sleep(RETRY_SECONDS)

    def _note_refusal(self, operator: Operator) -> None:
        """A shard without a legal key to split it at (one key group) is not asked again until it has grown; one whose
        load no cut would divide, not for a while."""
        shard = self.view.shards[operator.plan.shard]
        if operator.plan.kind == Kind.SPLIT_LOAD:
            self.view.note_uneven(shard.id)
        elif operator.plan.steps[0].kind == StepKind.SPLIT:
            self._whole[shard.id] = shard.data_bytes + max(1 << 20, shard.data_bytes // 4)
            self.view.put_shard(replace(shard, splittable=False))

    async def _ask(self, operator: Operator) -> ShardReport | None:
        step, shard = operator.step, self.view.shards[operator.plan.shard]
        assert step is not None
        if operator.is_overtaken(shard):  # the board sees that in its next turn; with the new `conf` it might be done
            raise Conflict("the replicas have changed since this operator was planned")
        actions = self._actions
        if step.kind == StepKind.ADD_LEARNER:
            return await actions.add_learner(shard.id, step.node, shard.conf)
        if step.kind in (StepKind.PROMOTE, StepKind.SWAP):
            return await actions.promote(shard.id, step.node, shard.conf, other=step.other)
        if step.kind == StepKind.REMOVE:
            return await actions.remove(shard.id, step.node, shard.conf)
        if step.kind == StepKind.TRANSFER:
            return await actions.transfer(shard.id, step.node)
        if step.kind == StepKind.MERGE:
            return await actions.merge(shard.id, step.target)
        assert step.kind == StepKind.SPLIT
        return await actions.split(shard.id, operator.plan.version, by_load=operator.plan.kind == Kind.SPLIT_LOAD)

    # -- for people ------------------------------------------------------------------------------------------------

    def cancel(self, operator: int) -> dict[str, Any]:
        """Raises NotFound. Steps that are done stay done; a learner without a need is taken back by repair."""
        found = self.controller.cancel(operator)
        if found is None:
            raise NotFound(f"no operator {operator} is running")
        self._drop_task(operator)
        return found.told(self.view)

    def scatter(self, shards: Collection[int], keyspace: int | None) -> dict[str, Any]:
        """Begin to spread these shards, or those of a keyspace, over all nodes; tells what is under way for it. Asked
        again it goes on with what it has. Raises NotFound, Unavailable, Overloaded."""
        if not self.ready:
            raise Unavailable(JUST_BEGUN)
        view = self.view
        unknown = [shard for shard in shards if shard not in view.shards]
        if unknown:
            raise NotFound(f"there is no shard {unknown[0]}")
        group = set(shards) or {shard.id for shard in view.shards.values() if shard.keyspace == keyspace}
        group.discard(META_SHARD)
        if len(view.scattering) >= SCATTERS_MAX and tuple(sorted(group)) not in view.scattering:
            raise Overloaded(f"{SCATTERS_MAX} sets of shards are already being scattered; try again later")
        view.scatter(tuple(sorted(group)))
        self._decide_at = 0.0  # the answer tells what has begun
        self._turn()
        mine = [
            one for one in self.controller.running.values() if one.plan.shard in group and one.plan.kind == Kind.SCATTER
        ]
        return {"shards": sorted(group), "operators": [one.told(self.view) for one in mine]}

    def take_off(self, shard: int, node: str, operator: int) -> tuple[int, int | None]:
        """Have another replica take the place of the one on this node (by id), which goes only then. The operator that
        does it; 0: nothing is to be done, or nothing can be, see `schedulers.drain.take_off`, on the membership
        (`conf`) that is told with it. `operator`: what was answered before; asked again it goes on with that. Raises
        Unavailable."""
        if not self.ready:
            raise Unavailable(JUST_BEGUN)
        self._has_done(operator)
        running = self._running_at(shard, lambda plan: node not in plan.placement.nodes)
        known = self.view.shards.get(shard)
        # Every operator ends without a replica on a node that never had one; that does not count as removing it.
        if running and (running == operator or (known is not None and node in known.nodes)):
            return running, None
        if known is None:
            return 0, None
        if node not in known.nodes:
            return 0, known.conf
        plan = take_off(self.view, known, node)
        if plan is None:
            return 0, known.conf
        begun = self.controller.begin(plan)
        self._act(begun)
        return begun.id, None

    def merge(self, source: int, target: int, operator: int) -> int:
        """Have a shard's replicas go to where those of its left neighbour are, and then the shard into that one. The
        operator that does it; 0: it has. `operator` as in `take_off`. Raises Unavailable."""
        if not self.ready:
            raise Unavailable(JUST_BEGUN)
        if self._has_done(operator):
            return 0
        running = self._running_at(source, lambda plan: plan.target == target)
        if running:
            return running
        begun = self.controller.begin(merge_into(self.view, source, target))
        self._act(begun)
        return begun.id

    def _has_done(self, operator: int) -> bool:
        """Whether it has ended, and done what it was begun for. Raises Unavailable where it has not."""
        ended = next((one for one in self.controller.ended if one.id == operator), None)
        if ended is not None and ended.state != State.DONE:
            raise Unavailable(f"operator {operator} did not complete: {ended.error}")
        return ended is not None

    def _running_at(self, shard: int, does_it: Callable[[Plan], bool]) -> int:
        """The operator at the shard, 0 = none. Raises Unavailable if it is there for something else."""
        running = next((one for one in self.controller.running.values() if one.plan.shard == shard), None)
        if running is None:
            return 0
        if not does_it(running.plan):
            raise Unavailable(f"operator {running.id} ({running.plan.kind}) is running on shard {shard}; try again")
        return running.id

    def may_give_up(self, node: str) -> bool:
        """Whether the node (by id) is lost, and no shard needs it back: one without a majority waits for its disk."""
        view = self.view
        needed = any(node in shard.nodes and not has_quorum(view, shard) for shard in view.shards.values())
        return self.ready and view.is_lost(node) and not needed and not self._unknown_on(node)

    def describe(self, *, ended_max: int = HISTORY_MAX) -> list[dict[str, Any]]:
        """The operators, newest first, of those that have ended the last ones; those of the drivers before behind."""
        told, view = self._told, self.view
        self._told = {one.id: told.get(one.id) or json.encode(one.told(view)) for one in self.controller.ended}
        rows = [operator.told(view) for operator in self.controller.running.values()]
        rows += [
            json.decode(self._told[one.id]) | {"age_seconds": round(view.now - one.began, 1)}
            for one in islice(reversed(self.controller.ended), ended_max)
        ]
        rows += self._history.rows(max(0, ended_max - len(self.controller.ended)))
        return sorted(rows, key=lambda row: -row["id"])[:HISTORY_MAX]

    def drain_progress(self, node: str) -> dict[str, Any]:
        """Of a node (by id) that is drained."""
        view = self.view
        state = drain_state(view, node)
        unknown = self._unknown_on(node)
        unheard = [one.name for one in view.nodes.values() if one.silent and one.health == Health.UP]
        blocked = [*state.blocked, *((shard, UNKNOWN) for shard in unknown)]
        progress: dict[str, Any] = {
            "node": view.name(node),
            "draining": node in view.nodes and view.nodes[node].draining,
            "ready": self.ready,
            "done": self.ready and state.done and not unknown and not unheard,
            "leaders": state.leaders,
            "replicas": state.replicas + len(unknown),
            "bytes": state.data_bytes,
            "moving": state.moving,
            "blocked": [{"shard": shard, "reason": reason} for shard, reason in blocked[:BLOCKED_MAX]],
            "unheard": unheard,
            "seconds_left": None,
        }
        if progress["done"]:
            progress["seconds_left"] = 0.0
        elif node in self._drains:
            seconds = self._drains[node].seconds(view.now, state.work, state.movable)
            progress["seconds_left"] = None if seconds is None else round(seconds, 1)
        return progress

    def _unknown_on(self, node: str) -> list[int]:
        """Shards that no leader has reported to this driver, with a replica on the node; where the node itself can't
        tell, on any: what is left of such a shard may be there."""
        view = self.view
        holders = [node] if view.is_up(node) else list(filter(view.is_up, self._leaderless))
        return sorted({shard for one in holders for shard in self._leaderless.get(one, ())} - view.shards.keys())

    def counts(self) -> Mapping[str, float]:
        """For metrics."""
        ended = self.controller.ended
        return {
            "running": len(self.controller.running),
            **{state.value: sum(one.state == state for one in ended) for state in State if state != State.RUNNING},
        }

    def shard_counts(self) -> Mapping[str, float]:
        """For metrics."""
        view = self.view
        found = [shard for number in view.unwell if (shard := view.shards.get(number)) is not None]
        lacking = sum(sum(view.serves(one, node) for node in one.voters) < view.wanted(one) for one in found)
        return {"known": len(view.shards), "under_replicated": lacking}


def _since(before: NodeView | None, now: float, silence: float | None) -> float:
    """When it went down, as was first believed: what others tell later may count from their own first doubt."""
    if silence is None:
        return 0.0
    return before.down_since if before is not None and before.down_since else now - silence


def _rounded(used_bytes: int) -> int:
    """To 64 MiB: a few bytes more are no news."""
    return used_bytes >> 26 << 26
