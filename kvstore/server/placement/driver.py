"""The placement driver: runs on the meta leader, maintains the view, calls the schedulers and executes their plans.

A new driver starts from the meta group's records alone, and decides nothing until it is `ready`.
Its predecessor's unfinished work is visible in the shards, for example as an extra learner, and the repair scheduler
completes or reverts it. Neither the view nor the operators need to be persisted; the history is only for display.

Invariant: each step is a request to the shard's leader, conditional on the observed epoch. It is retried until a report
           shows its effect.
Invariant: no task outlives `close`.
Called by: service, once per round; admin/placement.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Protocol

from msgspec import json

from kvstore.base import documents
from kvstore.base.errors import Conflict, Invalid, KVError, NotFound, Overloaded, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.tasks import Tasks
from kvstore.base.text import without_keys
from kvstore.operations import Cas, Put
from kvstore.server.meta.desired_state import DesiredState
from kvstore.server.meta.keyspaces import KeyspaceRecord
from kvstore.server.meta.members import MemberRecord
from kvstore.server.placement.drain_pace import DrainPace
from kvstore.server.placement.execution.controller import HISTORY_MAX, OperatorController
from kvstore.server.placement.history import SAVE_SECONDS, History
from kvstore.server.placement.model.observed import Health, NodeView, shard_view
from kvstore.server.placement.model.operators import Kind, Operator, Plan, State, StepKind
from kvstore.server.placement.model.safety import Reachability, has_quorum, needs_any, unreported_keyspace
from kvstore.server.placement.model.view import View
from kvstore.server.placement.replica_gc import gone
from kvstore.server.placement.reports import NodeReport, ShardReport
from kvstore.server.placement.schedulers.drain import BLOCKED_MAX, drain_state, take_off, work_left
from kvstore.server.placement.schedulers.merge import merge_into

logger = logging.getLogger(__name__)

WARM_UP_SECONDS = 10.0  # longest wait for the first reports of live nodes and of shards
DISCOVERY_SECONDS = 2.0  # in a new cluster, members count as down until gossip has found them
SILENT_SECONDS = 30.0  # a live node that has not reported for this long receives nothing, as its leaders are unknown
RETRY_SECONDS = 0.5
SCATTERS_MAX = 16
FOUND_SECONDS = 2.0  # interval between bootstrap requests to a keyspace's founders
TURN_SECONDS = 0.05  # delay of the extra iteration after a step may have completed
DECIDING_MAX = 0.25  # fraction of event loop time; scheduling thousands of shards takes tens of milliseconds

WARMING_UP = "the placement driver has just started and is waiting for node reports; try again"
UNKNOWN = "it has had no leader since the placement driver started: too few of its nodes are up"

Down = Callable[[str], float | None]


class Actions(Protocol):
    """Requests to a shard's leader. Each returns the resulting shard state if known, or raises KVError.

    `conf` is the membership epoch that the shard must still have.
    """

    async def add_learner(self, shard: int, node: str, conf: int) -> ShardReport | None: ...
    async def promote(self, shard: int, node: str, conf: int, *, other: str) -> ShardReport | None:
        """`other`: the voter to remove in the same change, or "" for none."""

    async def remove(self, shard: int, node: str, conf: int) -> ShardReport | None: ...
    async def transfer(self, shard: int, node: str) -> ShardReport | None: ...
    async def split(self, shard: int, version: int, *, by_load: bool) -> ShardReport | None:
        """`by_load`: divide the load evenly instead of the data."""

    async def merge(self, source: int, target: int) -> ShardReport | None: ...
    async def found(self, record: KeyspaceRecord) -> object:
        """Ask the founders to bootstrap the keyspace's first shard."""

    async def remember(self, writes: Sequence[Put | Cas]) -> None:
        """Write records to the meta group atomically."""


class PlacementDriver:
    """The driver for one term of the meta leader."""

    def __init__(
        self,
        actions: Actions,
        *,
        now: float,
        keyspaces: Collection[int] = (),
        first_id: int = 1,
        history: History | None = None,
        clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`now`: monotonic seconds. `keyspaces`: the numbers of those that exist. `first_id`: greater than every
        earlier driver's operator ids. `clock`: measures scheduling time, in seconds."""
        self.view = View()
        self.view.now = now
        self.controller = OperatorController(self.view, first_id=first_id)
        self._history = history or History()
        self.controller.on_change = self._history.note
        self._finished_rows: dict[int, bytes] = {}  # cached JSON of finished operators, by id
        self._save_at = now + SAVE_SECONDS
        self._saving: asyncio.Task[None] | None = None
        self._found_at = now
        self._founding: dict[int, asyncio.Task[None]] = {}  # by shard
        self._deleted: frozenset[int] = frozenset()  # keyspaces
        self._awaited = sorted(keyspaces)  # empty once all their shards have been reported
        self._actions = actions
        self._began = now
        self._clock = clock
        self._decide_at = 0.0  # on `clock`
        self._reported_at: dict[str, float] = {}  # time of the last report, for nodes that have sent a full one
        self._leaderless: dict[str, tuple[int, ...]] = {}  # node -> shards whose replica there has no leader
        self._conditions: dict[str, dict[str, Any]] = {}  # node -> fields of NodeView, as it reported
        self._recovering: dict[str, bool] = {}  # by node, likewise
        self._ranks: dict[int, tuple[int, int, int]] = {}  # shard -> (version, term, conf) as observed
        self._split_retry_bytes: dict[int, int] = {}  # unsplittable shard -> size at which to retry
        self._drains: dict[str, DrainPace] = {}  # by node
        self._tasks = Tasks(self._on_task_failed)
        self._steps: dict[int, asyncio.Task[None]] = {}  # operator id -> task of its current step
        self._iteration_timer: asyncio.TimerHandle | None = None
        self._fatal_error: BaseException | None = None  # from a callback or task; raised by the next round

    async def close(self) -> None:
        """Cancel all tasks, on loss of the meta leadership or at shutdown."""
        if self._iteration_timer is not None:
            self._iteration_timer.cancel()
        await self._tasks.close()

    # -- observation -------------------------------------------------------------------------------------------------

    def hear(self, report: NodeReport) -> bool:
        """Apply a node's report to the view. Returns True if the node must send a full report."""
        if not report.full and report.node not in self._reported_at:
            return True
        self._reported_at[report.node] = self.view.now
        self._leaderless[report.node] = report.leaderless
        if report.stopped:
            self.view.stopped[report.node] = frozenset(report.stopped)
        else:
            self.view.stopped.pop(report.node, None)
        self._conditions[report.node] = {
            "capacity_bytes": report.capacity_bytes - report.reserved_bytes,
            "reserved_bytes": report.reserved_bytes,
            "used_bytes": _rounded(report.used_bytes - report.reserved_bytes),
            "reusable_bytes": _rounded(report.reusable_bytes),
            "floor_bytes": report.floor_bytes,
            "counted_bytes": _rounded(report.counted_bytes),
            "ailments": report.health.ailments,
        }
        self._recovering[report.node] = report.health.probation_ms > 0
        for shard, term in report.given_up:
            self._on_leader_lost(shard, term, report.node)
        if report.full:
            led = {one.descriptor.id for one in report.led}
            for known_shard in list(self.view.shards.values()):
                if known_shard.leader == report.node and known_shard.id not in led:
                    self.view.put_shard(replace(known_shard, leader=None))
        for one in report.led:
            self._observe_shard(one)
        awaited = self._awaited
        while awaited and (awaited[-1] in self._deleted or unreported_keyspace(self.view, awaited[-1:]) is None):
            awaited.pop()
        if any(one.descriptor.id in self.view.running for one in report.led):
            self._schedule_iteration()
        return False

    def gone(self, report: NodeReport) -> tuple[tuple[int, int], ...]:
        """Return (shard, replica id) for the report's orphans that are no longer members of their shard."""
        return tuple(gone(report.node, report.orphans, self.view.shards, self.view.ranges))

    def _on_leader_lost(self, shard: int, term: int, node: str) -> None:
        known = self.view.shards.get(shard)
        if known is not None and known.leader == node and self._ranks[shard][1] <= term:
            self.view.put_shard(replace(known, leader=None))

    def _observe_shard(self, report: ShardReport) -> None:
        descriptor = report.descriptor
        rank = (descriptor.version, report.term, descriptor.conf)
        if rank < self._ranks.get(descriptor.id, (0, 0, 0)) or descriptor.keyspace in self._deleted:
            return
        holder = self.view.ranges.holder(descriptor.start)
        if holder is not None and holder.id != descriptor.id and holder.version > descriptor.version:
            return  # a stale report of a shard that has been merged away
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
                splittable=report.splittable and report.data_bytes >= self._split_retry_bytes.get(descriptor.id, 0),
            )
        )
        for other in list(self.view.ranges.within(self.view.shards[descriptor.id])):
            if other.version < descriptor.version:
                self._on_merged(other.id, descriptor.id)

    def _on_merged(self, shard: int, target: int) -> None:
        logger.info("shard %d: merged into shard %d", shard, target)
        self.controller.on_over(shard, target)
        self._drop_shard(shard)

    def forget_keyspaces(self, deleted: Collection[int]) -> None:
        """Drop the shards and operators of deleted keyspaces, and ignore their reports. `deleted` only grows."""
        if len(deleted) == len(self._deleted):
            return
        self._deleted = frozenset(deleted)
        for shard in [one.id for one in self.view.shards.values() if one.keyspace in self._deleted]:
            self.controller.on_deleted(shard)
            self._drop_shard(shard)

    def _drop_shard(self, shard: int) -> None:
        self.view.drop_shard(shard)
        self._ranks.pop(shard, None)
        self._split_retry_bytes.pop(shard, None)

    def _observe_nodes(
        self,
        members: Collection[MemberRecord],
        removed: Collection[str],
        desired: DesiredState,
        down: Down,
        dropped_out: Callable[[str], bool],
    ) -> None:
        view = self.view
        view.set_rules(desired.thresholds, desired.factors, desired.automatic)
        draining = set(desired.draining.values())
        seen = []
        for record in members:
            before = view.nodes.get(record.node)
            downtime = down(record.node)
            seen.append(
                NodeView(
                    id=record.node,
                    name=record.name,
                    zone=record.labels.get("zone", ""),
                    host=record.labels.get("host", ""),
                    health=Health.UP if downtime is None else Health.DOWN,
                    down_since=_since(before, view.now, downtime),
                    draining=record.node in draining,
                    recovering=self._recovering.get(record.node, False) or dropped_out(record.node),
                    silent=view.now - self._reported_at.get(record.node, float("-inf")) > SILENT_SECONDS,
                    **self._conditions.get(record.node, {}),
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
        """Whether the view is as complete as it will get. Every decision on the view must ask this first.

        Nodes may report before their shards have leaders, and gossip may not have found every member yet.
        """
        age = self.view.now - self._began
        if age < WARM_UP_SECONDS and self._awaited:
            return False
        if age < DISCOVERY_SECONDS and any(one.silent or one.health == Health.DOWN for one in self.view.nodes.values()):
            return False
        return self._has_reports

    @property
    def _has_reports(self) -> bool:
        if self.view.now - self._began >= WARM_UP_SECONDS:
            return bool(self._reported_at)
        up = [node.id for node in self.view.nodes.values() if node.health == Health.UP]
        return bool(up) and self._reported_at.keys() >= set(up)

    def require_ready(self) -> None:
        if not self.ready:
            raise Unavailable(WARMING_UP)

    # -- scheduling and execution ------------------------------------------------------------------------------------

    def round(
        self,
        now: float,
        *,
        members: Collection[MemberRecord],
        removed: Collection[str],
        desired: DesiredState,
        down: Down,
        keyspaces: Collection[KeyspaceRecord] = (),
        dropped_out: Callable[[str], bool] = lambda node: False,
    ) -> None:
        """Update the view, schedule and execute. `down` maps a node id to its downtime in seconds, or None if it is
        up. `dropped_out` tells of a node that has just returned, and whose last report is from before."""
        if self._fatal_error is not None:
            raise self._fatal_error
        self.view.now = now
        self._observe_nodes(members, removed, desired, down, dropped_out)
        self._iterate()
        if now >= self._save_at and (self._saving is None or self._saving.done()):
            self._save_at = now + SAVE_SECONDS
            self._save()
        if self._has_reports and now >= self._found_at:  # `ready` may be waiting for these very shards
            self._found_at = now + FOUND_SECONDS
            self._bootstrap_missing([record for record in keyspaces if record.shard not in self.view.shards])

    def _bootstrap_missing(self, records: Collection[KeyspaceRecord]) -> None:
        """Retry the bootstrap of keyspaces whose first shard has no leader yet."""
        for record in records:
            if record.shard not in self._founding:
                self._founding[record.shard] = self._tasks.spawn(self._bootstrap_keyspace(record), "keyspace")

    async def _bootstrap_keyspace(self, record: KeyspaceRecord) -> None:
        try:
            await self._actions.found(record)
        except KVError as error:
            logger.info("cannot bootstrap keyspace %s: %s", record.name, error.message)
        finally:
            del self._founding[record.shard]

    def _save(self) -> None:
        writes, states = self._history.pending_writes(self._row)
        if not writes:
            return

        async def save() -> None:
            try:
                await self._actions.remember(writes)
            except KVError as error:
                logger.debug("cannot save the operator history: %s", error.message)  # retried by the next save
            else:
                self._history.confirmed(states)

        self._saving = self._tasks.spawn(save(), "operators-history")

    def _schedule_iteration(self) -> None:
        """Schedule an iteration before the next round, because a step may have completed."""
        if self._iteration_timer is None:
            self._iteration_timer = asyncio.get_running_loop().call_later(TURN_SECONDS, self._early_iteration)

    def _early_iteration(self) -> None:
        self._iteration_timer = None
        try:
            self._iterate()
        except Exception as error:
            self._fatal_error = error  # the event loop would only log it

    def _iterate(self) -> None:
        if not self.ready:
            return
        self._advance_operators()
        began = self._clock()
        if began < self._decide_at:
            return  # the scheduling budget is used up; running operators continue
        for operator in self.controller.decide():
            plan = operator.plan
            logger.info("shard %d: %s: %s", plan.shard, plan.kind, plan.reason)
            self._start_step(operator)
        ended = self._clock()
        self._decide_at = ended + (ended - began) * (1 / DECIDING_MAX - 1)

    def _advance_operators(self) -> None:
        """Start the next step of operators that have advanced, and cancel the tasks of finished ones."""
        for operator in self.controller.observe():
            self._drop_task(operator.id)
            self._start_step(operator)
        for number in [one for one in self._steps if one not in self.controller.running]:
            self._drop_task(number)

    def _drop_task(self, operator: int) -> None:
        task = self._steps.pop(operator, None)
        if task is not None:
            task.cancel()

    def _start_step(self, operator: Operator) -> None:
        self._steps[operator.id] = self._tasks.spawn(self._run_step(operator), f"operator-{operator.id}")

    def _on_task_failed(self, error: BaseException) -> None:
        self._fatal_error = error

    async def _run_step(self, operator: Operator) -> None:
        """Retry the current step until it is observed or the operator ends, which normally cancels this task."""
        step = operator.step
        while operator.state == State.RUNNING and operator.step == step:
            try:
                seen = await self._request_step(operator)
                if seen is not None:
                    self._observe_shard(seen)
                    self._schedule_iteration()
            except KVError as error:
                final = isinstance(error, Invalid)
                if final and operator.state == State.RUNNING:  # otherwise the shard may no longer exist
                    self._note_refusal(operator)
                    logger.info(
                        "shard %d: %s: %s", operator.plan.shard, operator.plan.kind, without_keys(error.message)
                    )
                self.controller.refused(operator, error.message, final=final)
            await asyncio.sleep(RETRY_SECONDS)

    def _note_refusal(self, operator: Operator) -> None:
        """Back off after a refused split: until the shard has grown if it has no legal split key, or for a fixed
        time if no key divides its load."""
        shard = self.view.shards[operator.plan.shard]
        if operator.plan.kind == Kind.SPLIT_LOAD:
            self.view.note_uneven(shard.id)
        elif operator.plan.steps[0].kind == StepKind.SPLIT:
            self._split_retry_bytes[shard.id] = shard.data_bytes + max(1 << 20, shard.data_bytes // 4)
            self.view.put_shard(replace(shard, splittable=False))

    async def _request_step(self, operator: Operator) -> ShardReport | None:
        step, shard = operator.step, self.view.shards[operator.plan.shard]
        assert step is not None
        if operator.is_overtaken(shard):  # the step could succeed with the new `conf` before the controller notices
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

    # -- administrative requests -------------------------------------------------------------------------------------

    def cancel(self, operator: int) -> documents.Operator:
        """Cancel an operator. Completed steps remain; repair removes an unneeded learner. Raises NotFound."""
        found = self.controller.cancel(operator)
        if found is None:
            raise NotFound(f"no operator {operator} is running")
        self._drop_task(operator)
        return self._row(found)

    def scatter(self, shards: Collection[int], keyspace: int | None) -> documents.Scatter:
        """Start or continue spreading these shards, or a keyspace's, over all nodes, and return the running operators.

        Raises NotFound, Unavailable or Overloaded.
        """
        self.require_ready()
        view = self.view
        unknown = [shard for shard in shards if shard not in view.shards]
        if unknown:
            raise NotFound(f"there is no shard {unknown[0]}")
        group = set(shards) or {shard.id for shard in view.shards.values() if shard.keyspace == keyspace}
        group.discard(META_SHARD)
        if len(view.scattering) >= SCATTERS_MAX and tuple(sorted(group)) not in view.scattering:
            raise Overloaded(f"{SCATTERS_MAX} sets of shards are already being scattered; try again later")
        view.scatter(tuple(sorted(group)))
        self._decide_at = 0.0  # schedule now, so that the reply lists the new operators
        self._iterate()
        mine = [
            one for one in self.controller.running.values() if one.plan.shard in group and one.plan.kind == Kind.SCATTER
        ]
        return {"shards": sorted(group), "operators": [self._row(one) for one in mine]}

    def take_off(self, shard: int, node: str, operator: int) -> tuple[int, int | None]:
        """Start or poll the replacement of the replica on `node` (an id). Raises Unavailable.

        `operator` is the id returned by the previous call, or 0. Returns (operator id, None) while an operator runs,
        and (0, conf) if no replacement is needed or possible at that membership epoch; see `schedulers.drain.take_off`.
        """
        self.require_ready()
        self._has_completed(operator)
        running = self._running_at(shard, lambda plan: node not in plan.placement.nodes)
        known = self.view.shards.get(shard)
        # Every operator ends without a replica on a node that never had one; that does not count as removing it.
        if running and (running == operator or (known is not None and node in known.nodes)):
            return running, None
        if known is None:
            raise Unavailable(f"no leader has reported shard {shard} to the placement driver yet; try again")
        if node not in known.nodes:
            return 0, known.conf
        plan = take_off(self.view, known, node)
        if plan is None:
            return 0, known.conf
        self.view.keep(shard)  # or balancing could bring the replica back before the caller has seen it leave
        begun = self.controller.begin(plan)
        self._start_step(begun)
        return begun.id, None

    def merge(self, source: int, target: int, operator: int) -> int:
        """Start or poll an operator that moves the source's replicas to the target's nodes and merges the shards.

        Returns its id, or 0 once it has completed. `operator` is as in `take_off`. Raises Unavailable.
        """
        self.require_ready()
        if self._has_completed(operator):
            return 0
        running = self._running_at(source, lambda plan: plan.target == target)
        if running:
            return running
        begun = self.controller.begin(merge_into(self.view, source, target))
        self._start_step(begun)
        return begun.id

    def _has_completed(self, operator: int) -> bool:
        """Whether the operator has completed. Raises Unavailable if it failed or was cancelled."""
        ended = next((one for one in self.controller.ended if one.id == operator), None)
        if ended is not None and ended.state != State.DONE:
            raise Unavailable(f"operator {operator} did not complete: {ended.error}")
        return ended is not None

    def _running_at(self, shard: int, matches: Callable[[Plan], bool]) -> int:
        """Return the id of the shard's running operator, or 0. Raises Unavailable if its plan does not match."""
        running = next((one for one in self.controller.running.values() if one.plan.shard == shard), None)
        if running is None:
            return 0
        if not matches(running.plan):
            raise Unavailable(f"operator {running.id} ({running.plan.kind}) is running on shard {shard}; try again")
        return running.id

    def may_give_up(self, node: str) -> bool:
        """Whether the node (an id) is lost and no shard needs its disk to regain a majority."""
        view = self.view
        needed = any(node in shard.nodes and not has_quorum(view, shard) for shard in view.shards.values())
        return self.ready and view.is_lost(node) and not (needed or self._unknown_on(node) or self._awaited)

    def describe(self, *, ended_max: int = HISTORY_MAX) -> list[documents.Operator]:
        """List running and recently finished operators, newest first, including those of earlier drivers."""
        cached, view = self._finished_rows, self.view
        self._finished_rows = {
            one.id: cached.get(one.id) or json.encode(self._row(one)) for one in self.controller.ended
        }
        rows = [self._row(operator) for operator in self.controller.running.values()]
        rows += [
            json.decode(self._finished_rows[one.id]) | {"age_seconds": round(view.now - one.began, 1)}
            for one in islice(reversed(self.controller.ended), ended_max)
        ]
        rows += self._history.rows(max(0, ended_max - len(self.controller.ended)))
        return sorted(rows, key=lambda row: -row["id"])[:HISTORY_MAX]

    def _row(self, operator: Operator) -> documents.Operator:
        return operator.describe(self.view.now, self.view.name)

    def drain_progress(self, *nodes: str, reachability: Reachability | None = None) -> documents.Drain:
        """Return the combined drain progress of nodes (ids), and whether they can stop together."""
        view = self.view
        states = [drain_state(view, node) for node in nodes]
        unknown = sorted({shard for node in nodes for shard in self._unknown_on(node)})
        unheard = [one for one in view.nodes.values() if one.silent and one.health == Health.UP]
        if self._awaited:  # a shard that nobody reports may be on any node that is down
            unheard += [view.nodes[node] for node in nodes if node in view.nodes and not view.is_up(node)]
        blocked = [*(one for state in states for one in state.blocked), *((shard, UNKNOWN) for shard in unknown)]
        needed_by = [*needs_any(view, nodes, reachability or Reachability()), *unknown]
        # A node that does not report may stop itself, unless it may be the leader of a shard that is still unknown.
        is_blind = any(one.id not in nodes or self._awaited for one in unheard)
        done = self.ready and all(state.done for state in states) and not unknown and not unheard
        estimates = [
            self._drains[node].seconds(view.now, state.work, state.movable) if node in self._drains else None
            for node, state in zip(nodes, states, strict=True)
            if len(nodes) == 1 or not state.done
        ]
        known = [round(seconds, 1) for seconds in estimates if seconds is not None]
        return {
            "node": view.name(nodes[0]),
            "draining": all(map(view.is_draining, nodes)),
            "ready": self.ready,
            "done": done,
            "leaders": sum(state.leaders for state in states),
            "replicas": sum(state.replicas for state in states) + len(unknown),
            "bytes": sum(state.data_bytes for state in states),
            "moving": sum(state.moving for state in states),
            "blocked": [{"shard": shard, "reason": reason} for shard, reason in blocked[:BLOCKED_MAX]],
            "unheard": [one.name for one in unheard],
            "seconds_left": 0.0 if done else max(known) if known and len(known) == len(estimates) else None,
            "can_stop": self.ready and not needed_by and not is_blind,
            "needed_by": needed_by[:BLOCKED_MAX],
        }

    def _unknown_on(self, node: str) -> list[int]:
        """Return shards with a replica on the node that no leader has reported to this driver.

        If the node is down, return all such shards on live nodes, since any of them may also have a replica there.
        """
        view = self.view
        holders = [node] if view.is_up(node) else list(filter(view.is_up, self._leaderless))
        return sorted({shard for one in holders for shard in self._leaderless.get(one, ())} - view.shards.keys())

    def counts(self) -> Mapping[str, float]:
        """Count operators by state, for metrics."""
        ended = self.controller.ended
        return {
            "running": len(self.controller.running),
            **{state.value: sum(one.state == state for one in ended) for state in State if state != State.RUNNING},
        }

    def shard_counts(self) -> Mapping[str, float]:
        """Count known and under-replicated shards, for metrics."""
        view = self.view
        found = [shard for number in view.unhealthy if (shard := view.shards.get(number)) is not None]
        lacking = sum(sum(view.serves(one, node) for node in one.voters) < view.wanted(one) for one in found)
        return {"known": len(view.shards), "under_replicated": lacking}


def _since(before: NodeView | None, now: float, downtime: float | None) -> float:
    """Return when the node went down. Keeps the first estimate, because later gossip may restart the count."""
    if downtime is None:
        return 0.0
    return before.down_since if before is not None and before.down_since else now - downtime


def _rounded(used_bytes: int) -> int:
    """Round down to 64 MiB, so that small changes do not update the view."""
    return used_bytes >> 26 << 26
