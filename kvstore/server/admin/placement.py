"""Placement operations: drains, settings, node reports, and the requests that execute operator steps.

Drains and settings are stored in the meta group and survive a change of driver. Operator requests go to the driver.

Invariant: a drain or setting is acknowledged once its record is committed; the driver acts on it asynchronously.
Called by: admin/node_admin, api (through service.protocol.Admin), placement/driver (as its Actions).
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

from kvstore.base import documents
from kvstore.base.documents.fields import warned
from kvstore.base.errors import Invalid, KVError, NotFound, NotLeader, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.limits import FACTOR_PREFIX
from kvstore.operations import Batch, Cas, Delete, Get, Put
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.keyspaces import KeyspaceAdmin
from kvstore.server.admin.members.catch_up import CatchUp
from kvstore.server.admin.peers import calls
from kvstore.server.admin.peers.calls import CHANGE_SECONDS_MAX, META_SECONDS_MAX
from kvstore.server.admin.peers.rpc import AdminCall
from kvstore.server.meta.desired_state import check_name, checked_setting, draining_key, encode_setting, setting_key
from kvstore.server.meta.keyspace_names import Keyspaces
from kvstore.server.meta.keyspaces import KeyspaceRecord
from kvstore.server.meta.members import MemberRecord
from kvstore.server.meta.settings import DEFAULTS, NAMES
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement import forecast
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.placement.large_groups import LargeGroups
from kvstore.server.placement.model.observed import Health
from kvstore.server.placement.model.safety import Reachability, relies_on
from kvstore.server.placement.model.view import View
from kvstore.server.placement.reports import Answer, ShardReport, pack, report_shard, unpack_node, unpack_shard
from kvstore.server.placement.service import PlacementService

CATCH_UP_SECONDS_MAX = 5.0  # per request: the operator may be cancelled while a snapshot is still being sent
SETTINGS_MAX = 100  # per request
NO_FORECAST = "the placement driver has just started, so the effect on the shards is not known; run kvctl doctor later"


class PlacementAccess(NodeAccess, Protocol):
    """The part of `NodeAdmin` that this module uses."""

    @property
    def known_keyspaces(self) -> Keyspaces: ...
    @property
    def keyspaces(self) -> KeyspaceAdmin: ...
    async def pulses(self) -> dict[str, documents.Pulse | None]: ...
    async def split(
        self, shard: int, key: bytes | None, version: int | None = None, *, by_load: bool = False
    ) -> documents.Split: ...
    async def merge(self, shard: int, absorb: int | None = None, *, apart: bool = True) -> documents.Merge: ...


class PlacementAdmin:
    """Placement operations and their peer API handlers. `placement_service` must be set before use."""

    placement_service: PlacementService

    def __init__(self, multiraft: MultiRaft, node: PlacementAccess, catch_up: CatchUp) -> None:
        self._multiraft = multiraft
        self._catch_up = catch_up
        self._node = node
        self.handlers = [
            calls.report.handled_by(self._report_here),
            calls.operators.handled_by(self._operators_here),
            calls.cancel_operator.handled_by(self._cancel_here),
            calls.scatter.handled_by(self._scatter_here),
            calls.keep_in_place.handled_by(self._keep_here),
            calls.take_off.handled_by(self._take_off_here),
            calls.merge_apart.handled_by(self._merge_apart_here),
            calls.drain.handled_by(self._drain_here),
            calls.undrain.handled_by(self._undrain_here),
            calls.drain_progress.handled_by(self._progress_here),
            calls.settings.handled_by(self._settings_here),
            calls.set_settings.handled_by(self._set_settings_here),
            calls.add_learner.handled_by(self._add_learner_here),
            calls.promote.handled_by(self._promote_here),
            calls.remove.handled_by(self._remove_here),
        ]
        self.large_groups = LargeGroups(multiraft.core.replicas)
        multiraft.environment.metrics.add_gauge("kvstore_key_group_bytes", self.large_groups.sizes)

    # -- on any node -------------------------------------------------------------------------------------------------

    async def operators(self) -> list[documents.Operator]:
        """Return running and recently finished operators, newest first."""
        return (await self._at_driver(calls.operators()))["operators"]

    async def cancel_operator(self, operator: int) -> documents.Operator:
        return await self._at_driver(calls.cancel_operator(operator=operator))

    async def scatter(self, shards: Sequence[int], keyspace: str | None) -> documents.Scatter:
        """Spread these shards, or a keyspace's, over all nodes. Returns the shards and their running operators."""
        return await self._at_driver(calls.scatter(shards=list(shards), keyspace=keyspace))

    async def keep_in_place(self, shard: int) -> None:
        await self._at_driver(calls.keep_in_place(shard=shard))

    async def take_off(self, shard: int, node: str) -> tuple[bool, int | None, list[str]]:
        """Move the replica to another node if possible, and wait for the move. Raises Unavailable.

        Returns (replaced, conf, warnings). `replaced` is False if no node can take the replica or it is surplus.
        `conf`, if known, is the membership epoch on which that decision was based.
        """
        begun, answer = await self._await_operator(
            shard, lambda operator: calls.take_off(shard=shard, node=node, operator=operator)
        )
        return begun, answer.conf, answer.warnings

    async def merge_apart(self, source: int, target: int) -> None:
        """Move the source's replicas to the target's nodes, then merge the shards. Raises Unavailable."""
        await self._await_operator(
            source, lambda operator: calls.merge_apart(shard=source, target=target, operator=operator)
        )

    async def _await_operator[Running: calls.Running](
        self, shard: int, request: Callable[[int], AdminCall[Running]]
    ) -> tuple[bool, Running]:
        """Request an operator and poll until it finishes. Raises Unavailable.

        Returns whether an operator was started, and the last reply.
        """
        loop, operator = asyncio.get_running_loop(), 0
        until = loop.time() + CHANGE_SECONDS_MAX - META_SECONDS_MAX
        while True:
            try:
                answer = await self._at_driver(request(operator))
            except Unavailable as error:
                error.definite &= not operator  # a started operator may still finish
                raise
            if not answer.operator:
                return operator > 0, answer
            operator = answer.operator
            if loop.time() > until:
                raise Unavailable(
                    f"operator {operator} is still moving shard {shard}: see kvctl operators", definite=False
                )
            await asyncio.sleep(self._multiraft.environment.rng.uniform(0.1, 0.3))

    async def drain(self, name: str, *, host: bool = False) -> documents.Drain:
        """Start moving all leaders and replicas off a node, or off every node of a host, and return the progress."""
        await self._at_driver(calls.drain(name=name, host=host))
        try:
            progress = await self.drain_progress(name, host=host)
        except Unavailable as error:
            raise Unavailable(f"the drain has started, but {error.message}", definite=False) from None
        return progress if progress["ready"] else progress | {"warnings": [NO_FORECAST]}

    async def undrain(self, name: str, *, host: bool = False) -> documents.DrainEnded:
        return await self._at_driver(calls.undrain(name=name, host=host))

    async def drain_progress(self, name: str, *, host: bool = False) -> documents.Drain:
        return await self._at_driver(calls.drain_progress(name=name, host=host))

    async def settings(self) -> documents.Settings:
        return await self._at_driver(calls.settings())

    async def set_settings(self, changes: Mapping[str, Any]) -> documents.Settings:
        """Apply the changes atomically. None resets a setting to its default."""
        return await self._at_driver(calls.set_settings(changes=dict(changes)))

    async def send_report(self, report: str) -> Answer:
        known = self._node.known_keyspaces
        try:
            answer = await self._at_driver(calls.report(report=report, keyspaces=known.count()))
        except KVError:
            known.certain = False  # the others may be creating keyspaces without this node
            raise
        known.learn(answer.keyspaces, certain=True)
        return Answer(answer.full, answer.gone, answer.version, answer.snapshot_bytes_per_second)

    async def _at_driver[R](self, call: AdminCall[R]) -> R:
        return await self._node.at_leader(META_SHARD, call)

    # -- on the meta leader ------------------------------------------------------------------------------------------

    async def _report_here(self, *, report: str, keyspaces: int = 0) -> calls.Reported:
        """`keyspaces`: how many the node knows. If the count differs, the reply lists them all."""
        answer = self.placement_service.on_report(unpack_node(report))
        known = self._node.known_keyspaces
        numbers = {} if keyspaces == known.count() else dict(known.numbers())
        return calls.Reported(answer.full, answer.gone, answer.version, answer.snapshot_bytes_per_second, numbers)

    async def _operators_here(self) -> calls.Operators:
        return {"operators": self.placement_service.driver.describe()}

    async def _cancel_here(self, *, operator: int) -> documents.Operator:
        return self.placement_service.driver.cancel(operator)

    async def _scatter_here(self, *, shards: list[int], keyspace: str | None) -> documents.Scatter:
        numbers = self._node.known_keyspaces.numbers()
        if keyspace is not None and keyspace not in numbers:
            raise NotFound(f"there is no keyspace {keyspace!r}")
        return self.placement_service.driver.scatter(shards, None if keyspace is None else numbers[keyspace])

    async def _keep_here(self, *, shard: int) -> None:
        self.placement_service.driver.view.keep(shard)

    async def _take_off_here(self, *, shard: int, node: str, operator: int) -> calls.TakingOff:
        member = self._node.led_records().named(node)  # `node` may also be the id of a former member
        driver, node_id = self.placement_service.driver, member.record.node if member else node
        begun, conf = driver.take_off(shard, node_id, operator)
        known = driver.view.shards.get(shard)
        if begun or known is None or node_id not in known.voters or len(known.voters) > driver.view.wanted(known):
            return calls.TakingOff(begun, conf)
        left = f"{len(known.voters) - 1} of {driver.view.wanted(known)} replicas"
        return calls.TakingOff(
            begun, conf, [f"no other node can take over, so shard {shard} has {left} until repaired"]
        )

    async def _merge_apart_here(self, *, shard: int, target: int, operator: int) -> calls.Running:
        return calls.Running(self.placement_service.driver.merge(shard, target, operator))

    async def _drain_here(self, *, name: str, host: bool = False) -> calls.Draining:
        """A host's nodes start draining in one write, so that none receives the replicas of another."""
        await self._node.bind_founders()
        members = self.select(name, host=host)
        draining = set(self.placement_service.desired().draining.values())
        staying = [one.record for one in self._node.led_records().members if one.record.node not in draining]
        if staying and all(one in members for one in staying):
            raise Invalid(f"cannot drain {name}: it is the last {'host' if host else 'node'} that is not being drained")
        await self._node.write_meta(Batch(0, [Put(0, draining_key(one.name), one.node.encode()) for one in members]))
        return calls.Draining(name)

    async def _undrain_here(self, *, name: str, host: bool = False) -> documents.DrainEnded:
        members = self.select(name, host=host)
        await self._node.write_meta(Batch(0, [Delete(0, draining_key(one.name)) for one in members]))
        return {"draining": None, "node": name}

    async def _progress_here(self, *, name: str, host: bool = False) -> documents.Drain:
        await self._node.bind_founders()  # or one that has not registered yet would be "not found"
        service = self.placement_service
        nodes = {one.node: one.name for one in self.select(name, host=host)}
        # Reports and gossip are seconds old, and `can_stop` must not count on a node that has just failed.
        pulses, (lagging, silent) = await asyncio.gather(self._node.pulses(), self._catch_up.lagging())
        reachability = reachability_of(pulses, {*service.down_now(), *silent}, lagging)
        draining = nodes.keys() <= set(service.desired().draining.values())
        progress = service.driver.drain_progress(*nodes, reachability=reachability)
        progress |= {"node": name, "nodes": list(nodes.values()), "draining": draining}
        if not (draining and progress["ready"]):
            return progress
        view, scenario = service.driver.view, self._scenario()
        obstacle = forecast.drain_obstacle(view, scenario, nodes)
        warnings = [f"the drain of {name} cannot finish: {obstacle}"] if obstacle else []
        warnings += forecast.departure_effects(view, scenario, nodes)
        return {**progress, "stuck": obstacle is not None, **warned(warnings)}

    def _scenario(self) -> forecast.Scenario:
        service = self.placement_service
        return forecast.Scenario.of(service.driver.view, service.desired(), self._node.led_records().removed)

    def _forecast(self, ask: Callable[[View, forecast.Scenario], list[str]]) -> list[str]:
        """Never raises, because the changes that it describes do not need the driver."""
        with contextlib.suppress(KVError):
            if self.placement_service.driver.ready:
                return ask(self.placement_service.driver.view, self._scenario())
        return [NO_FORECAST]

    def removal_effects(self, nodes: Collection[str]) -> list[str]:
        """What the shards will lose if these nodes (ids) are removed."""
        return self._forecast(
            lambda view, now: forecast.departure_effects(view, now.where(nodes, Health.REMOVED), nodes)
        )

    def check_removal(self, member: MemberRecord, removed: Collection[str], host: str = "") -> None:
        """Raise Invalid if removing this live node, which makes it exit, would cost a shard its majority.

        `removed`: ids of the nodes already removed. `host`: the host that is being removed, if any.
        """
        driver = self.placement_service.driver
        if not self._is_cut_off(member.node):
            driver.require_ready()
        absent = {*self.placement_service.down_now(), *filter(self._is_cut_off, driver.view.nodes)}
        shard = relies_on(driver.view, member.node, removed, absent)
        if shard is not None:
            down = [driver.view.nodes[one].name for one in shard.voters if one in absent and one in driver.view.nodes]
            raise Invalid(
                f"shard {shard.id} would lose its majority permanently if {host or member.name} were removed; "
                + (f"start {', '.join(down)} again, or " if down else "")
                + f"drain it first: kvctl node drain {f'--host {host}' if host else member.name} --wait"
            )

    def _is_cut_off(self, node: str) -> bool:
        """Whether the node has a meta replica but no connection to this leader. Usually it has just crashed, which
        gossip takes several seconds to confirm."""
        connected = node != self._multiraft.environment.node and node in self._node.led(META_SHARD).node_of.values()
        return connected and not self._multiraft.core.liveness.is_alive(node)

    def may_give_up(self, node: str) -> bool:
        """See `PlacementDriver.may_give_up`."""
        return self.placement_service.driver.may_give_up(node)

    def select(self, name: str, *, host: bool) -> list[MemberRecord]:
        """Return the member of this name, or the members of this host. Raises NotFound."""
        records = self._node.led_records()
        found = [one.record for one in (records.on_host(name) if host else [records.named(name)]) if one is not None]
        if not found:
            if self._node.led(META_SHARD).leads is None:
                raise NotLeader("the meta leader is still applying its log")
            raise NotFound(f"there is no host {name!r}" if host else f"there is no member {name}")
        return found

    async def _settings_here(self) -> documents.Settings:
        desired = self.placement_service.desired()
        rows: list[documents.Setting] = [
            {
                "name": name,
                "value": getattr(desired.thresholds, name),
                "default": getattr(DEFAULTS, name),
                "changed": name in desired.set_names,
            }
            for name in NAMES
        ]
        rows += [
            {
                "name": f"{FACTOR_PREFIX}{self._node.known_keyspaces.name(keyspace)}",
                "value": factor,
                "default": desired.thresholds.replication_factor,
                "changed": True,
            }
            for keyspace, factor in sorted(desired.factors.items())
        ]
        return {"settings": rows}

    async def _set_settings_here(self, *, changes: dict[str, Any]) -> documents.Settings:
        if not changes or len(changes) > SETTINGS_MAX:
            raise Invalid(f"between 1 and {SETTINGS_MAX} settings can be changed at once")
        writes: list[Put | Delete | Cas | Get] = []
        for name, value in changes.items():
            key = self._key_of(name)
            if value is None:
                check_name(key)
                writes.append(Delete(0, setting_key(key)))
            else:
                writes.append(Put(0, setting_key(key), encode_setting(checked_setting(key, value))))
        old = self.placement_service.desired()
        await self._node.write_meta(Batch(0, writes))
        settings = await self._settings_here()
        if not any(name.startswith("replication_factor") for name in changes):
            return settings
        warnings = self._forecast(
            lambda view, now: forecast.effects(view, forecast.Scenario(now.nodes, old.thresholds, old.factors), now)
        )
        return {**settings, **warned(warnings)}

    def _key_of(self, name: str) -> str:
        """Return a setting's stored name, which identifies a keyspace by number instead of by name."""
        if not name.startswith(FACTOR_PREFIX):
            return name
        keyspace = name.removeprefix(FACTOR_PREFIX)
        return f"{FACTOR_PREFIX}{self._node.known_keyspaces.numbers().get(keyspace, keyspace)}"

    # -- the driver's actions, sent to the shard's leader ------------------------------------------------------------

    async def add_learner(self, shard: int, node: str, conf: int) -> ShardReport | None:
        return await self._at_shard(shard, calls.add_learner(shard=shard, node=node, conf=conf))

    async def promote(self, shard: int, node: str, conf: int, *, other: str) -> ShardReport | None:
        return await self._at_shard(shard, calls.promote(shard=shard, node=node, conf=conf, other=other))

    async def remove(self, shard: int, node: str, conf: int) -> ShardReport | None:
        return await self._at_shard(shard, calls.remove(shard=shard, node=node, conf=conf))

    async def transfer(self, shard: int, node: str) -> ShardReport | None:
        # Not `lasting`: a replica can leave only once it no longer leads, even if its successor is unhealthy.
        await self._node.at_leader(shard, calls.transfer(shard=shard, node=node))
        return None  # the new leader will report

    async def merge(self, source: int, target: int) -> ShardReport | None:
        await self._node.merge(target, absorb=source, apart=False)
        return None  # the target's leader will report

    async def split(self, shard: int, version: int, *, by_load: bool) -> ShardReport | None:
        await self._node.split(shard, None, version, by_load=by_load)
        return None  # both halves will be reported

    async def found(self, record: KeyspaceRecord) -> None:
        await self._node.keyspaces.found(record)

    async def remember(self, writes: Sequence[Put | Cas]) -> None:
        await self._node.write_meta(Batch(0, list(writes)))

    async def _at_shard(self, shard: int, call: AdminCall[calls.Seen]) -> ShardReport | None:
        seen = (await self._node.at_leader(shard, call)).seen
        return unpack_shard(seen) if seen else None

    # -- at the shard's leader -------------------------------------------------------------------------------------

    async def _add_learner_here(self, *, shard: int, node: str, conf: int) -> calls.Seen:
        await self._change(shard, conf, CHANGE_SECONDS_MAX).add_learner(node)
        return self._shard_report(shard)

    async def _promote_here(self, *, shard: int, node: str, conf: int, other: str) -> calls.Seen:
        """Try for a short time only; the driver retries while its operator runs. This keeps the request of a
        cancelled operator from changing the membership much later."""
        with contextlib.suppress(TimeoutError):
            await self._change(shard, conf, CATCH_UP_SECONDS_MAX).promote(node, other=other or None)
        return self._shard_report(shard)

    async def _remove_here(self, *, shard: int, node: str, conf: int) -> calls.Seen:
        await self._change(shard, conf, CHANGE_SECONDS_MAX).remove(node)
        return self._shard_report(shard)

    def _change(self, shard: int, conf: int, seconds: float) -> ReplicaChange:
        return ReplicaChange(self._multiraft, shard, timeout_seconds=seconds, conf=conf)

    def _shard_report(self, shard: int) -> calls.Seen:
        """Report the shard with its load. If it appeared idle, the driver would move more load to its leader."""
        reads, writes = self.placement_service.load(shard)
        try:
            report = report_shard(self._node.led(shard), reads=reads, writes=writes)
        except NotLeader:
            report = None
        return calls.Seen(pack(report) if report is not None else "")


def reachability_of(
    pulses: Mapping[str, documents.Pulse | None], down: Collection[str], lagging: Mapping[str, Collection[int]]
) -> Reachability:
    """What the nodes' own answers say about their votes. `pulses`: see monitoring/observation; `lagging`: catch_up."""
    answers = {node: pulse for node, pulse in pulses.items() if pulse is not None and not pulse.get("slow")}
    reasons = ("stopping", "disk_slow", "defragmenting")
    failing = [node for node, pulse in answers.items() if any(map(pulse.get, reasons))]
    return Reachability(
        absent=frozenset({*down, *failing, *pulses.keys() - answers.keys()}),
        unusable={
            node: {
                *pulse.get("failed", ()),
                *pulse.get("damaged", ()),
                *pulse.get("not_following", ()),
                *lagging.get(node, ()),
            }
            for node, pulse in answers.items()
        },
        unheard={node: set(pulse.get("unheard", ())) for node, pulse in answers.items()},
    )
