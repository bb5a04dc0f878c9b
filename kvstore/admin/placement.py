"""Placement operations: drains, settings, node reports, and the requests that execute operator steps.

Drains and settings are stored in the meta group and survive a change of driver. Operator requests go to the driver.

Invariant: a drain or setting is acknowledged once its record is committed; the driver acts on it asynchronously.
Called by: admin/node_admin, api (through service.protocol.Admin), placement/driver (as its Actions).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

from kvstore.admin.access import CHANGE_SECONDS_MAX, META_SECONDS_MAX, NodeAccess
from kvstore.admin.keyspaces import KeyspaceAdmin
from kvstore.base.errors import Invalid, KVError, NotFound, NotLeader, Unavailable
from kvstore.base.ids import META_SHARD
from kvstore.base.versions import Feature
from kvstore.host.driver import HostDriver
from kvstore.meta.desired_state import (
    FACTOR_PREFIX,
    check_name,
    checked_setting,
    draining_key,
    encode_setting,
    setting_key,
)
from kvstore.meta.keyspace_names import Keyspaces
from kvstore.meta.keyspaces import KeyspaceRecord
from kvstore.meta.members import MemberRecord
from kvstore.meta.settings import DEFAULTS, NAMES
from kvstore.operations import Batch, Cas, Delete, Get, Put
from kvstore.placement.driver import WARMING_UP
from kvstore.placement.execution.replica_change import ReplicaChange
from kvstore.placement.large_groups import LargeGroups
from kvstore.placement.model.safety import relies_on
from kvstore.placement.reports import Answer, ShardReport, pack, report_shard, unpack_node, unpack_shard
from kvstore.placement.service import PlacementService

CATCH_UP_SECONDS_MAX = 5.0  # per request: the operator may be cancelled while a snapshot is still being sent
SETTINGS_MAX = 100  # per request


class PlacementAccess(NodeAccess, Protocol):
    """The part of `NodeAdmin` that this module uses."""

    @property
    def known_keyspaces(self) -> Keyspaces: ...
    @property
    def keyspaces(self) -> KeyspaceAdmin: ...
    async def transfer(self, shard: int, node: str) -> dict[str, Any]: ...
    async def split(
        self, shard: int, key: bytes | None, version: int | None = None, *, by_load: bool = False
    ) -> dict[str, Any]: ...
    async def merge(self, shard: int, absorb: int | None = None, *, apart: bool = True) -> dict[str, Any]: ...


class PlacementAdmin:
    """Placement operations and their peer API handlers. `placement_service` must be set before use."""

    placement_service: PlacementService

    def __init__(self, host: HostDriver, node: PlacementAccess) -> None:
        self._host = host
        self._node = node
        self.operations: Mapping[str, Callable[..., Awaitable[dict[str, Any]]]] = {
            "report": self._report_here,
            "operators": self._operators_here,
            "cancel_operator": self._cancel_here,
            "scatter": self._scatter_here,
            "take_off": self._take_off_here,
            "merge_apart": self._merge_apart_here,
            "drain": self._drain_here,
            "undrain": self._undrain_here,
            "drain_progress": self._progress_here,
            "settings": self._settings_here,
            "set_settings": self._set_settings_here,
            "add_learner": self._add_learner_here,
            "promote": self._promote_here,
            "remove": self._remove_here,
        }
        self.large_groups = LargeGroups(host.core.replicas)
        host.environment.metrics.add_gauge("kvstore_key_group_bytes", self.large_groups.sizes)

    # -- on any node -------------------------------------------------------------------------------------------------

    async def operators(self) -> list[dict[str, Any]]:
        """Return running and recently finished operators, newest first."""
        operators: list[dict[str, Any]] = (await self._at_driver("operators"))["operators"]
        return operators

    async def cancel_operator(self, operator: int) -> dict[str, Any]:
        return await self._at_driver("cancel_operator", operator=operator)

    async def scatter(self, shards: Sequence[int], keyspace: str | None) -> dict[str, Any]:
        """Spread these shards, or a keyspace's, over all nodes. Returns the shards and their running operators."""
        return await self._at_driver("scatter", shards=list(shards), keyspace=keyspace)

    async def take_off(self, shard: int, node: str) -> tuple[bool, int | None]:
        """Move the replica to another node if possible, and wait for the move. Raises Unavailable.

        Returns (replaced, conf). `replaced` is False if no node can take the replica or it is surplus. `conf`, if
        known, is the membership epoch on which that decision was based.
        """
        try:
            answer = await self._await_operator("take_off", shard=shard, node=node)
        except Invalid:
            if self._host.environment.cluster_version.at_least("0.2.0"):
                raise
            return False, None  # older drivers lack this operation
        return answer["begun"], answer.get("conf")

    async def merge_apart(self, source: int, target: int) -> None:
        """Move the source's replicas to the target's nodes, then merge the shards. Raises Unavailable."""
        await self._await_operator("merge_apart", shard=source, target=target)

    async def _await_operator(self, request: str, **arguments: Any) -> dict[str, Any]:
        """Request an operator and poll until it finishes. Raises Unavailable.

        Returns the last reply, plus `begun`: whether an operator was started.
        """
        loop, operator = asyncio.get_running_loop(), 0
        until = loop.time() + CHANGE_SECONDS_MAX - META_SECONDS_MAX
        while True:
            try:
                answer = await self._at_driver(request, **arguments, operator=operator)
            except Unavailable as error:
                error.definite &= not operator  # a started operator may still finish
                raise
            if not answer["operator"]:
                return answer | {"begun": operator > 0}
            operator = answer["operator"]
            if loop.time() > until:
                raise Unavailable(
                    f"operator {operator} is still moving shard {arguments['shard']}: see kvctl operators",
                    definite=False,
                )
            await asyncio.sleep(self._host.environment.rng.uniform(0.1, 0.3))

    async def drain(self, name: str) -> dict[str, Any]:
        """Start moving all leaders and replicas off the node, and return the progress."""
        await self._at_driver("drain", name=name)
        try:
            return await self.drain_progress(name)
        except Unavailable as error:
            raise Unavailable(f"the drain has started, but {error.message}", definite=False) from None

    async def undrain(self, name: str) -> dict[str, Any]:
        return await self._at_driver("undrain", name=name)

    async def drain_progress(self, name: str) -> dict[str, Any]:
        return await self._at_driver("drain_progress", name=name)

    async def settings(self) -> dict[str, Any]:
        return await self._at_driver("settings")

    async def set_settings(self, changes: Mapping[str, Any]) -> dict[str, Any]:
        """Apply the changes atomically. None resets a setting to its default."""
        return await self._at_driver("set_settings", changes=dict(changes))

    async def send_report(self, report: str) -> Answer:
        known = self._node.known_keyspaces
        arguments: dict[str, Any] = {"report": report}
        if self._host.environment.cluster_version.allows(Feature.KEYSPACES):
            # An older leader would refuse the argument.
            arguments["keyspaces"] = known.count()
        try:
            answer = await self._at_driver("report", **arguments)
        except KVError:
            if "keyspaces" in arguments:
                known.certain = False  # the others may be creating keyspaces without this node
            raise
        known.learn(answer.get("keyspaces") or {}, certain="keyspaces" in answer)
        gone = tuple((int(shard), int(replica_id)) for shard, replica_id in answer.get("gone", ()))
        rate = int(answer.get("snapshot_bytes_per_second", 0))
        return Answer(bool(answer.get("full")), gone, str(answer.get("version", "")), rate)

    async def _at_driver(self, operation: str, **arguments: Any) -> dict[str, Any]:
        return await self._node.at_leader(META_SHARD, operation, arguments, seconds=META_SECONDS_MAX)

    # -- on the meta leader ------------------------------------------------------------------------------------------

    async def _report_here(self, *, report: str, keyspaces: int = 0) -> dict[str, Any]:
        """`keyspaces`: how many the node knows. If the count differs, the reply lists them all."""
        answer = self.placement_service.on_report(unpack_node(report))
        numbers = self._node.known_keyspaces.numbers()
        return {
            "full": answer.full,
            "gone": [list(one) for one in answer.gone],
            "version": answer.version,
            "snapshot_bytes_per_second": answer.snapshot_bytes_per_second,
            "keyspaces": {} if keyspaces == self._node.known_keyspaces.count() else numbers,
        }

    async def _operators_here(self) -> dict[str, Any]:
        return {"operators": self.placement_service.driver.describe()}

    async def _cancel_here(self, *, operator: int) -> dict[str, Any]:
        return self.placement_service.driver.cancel(operator)

    async def _scatter_here(self, *, shards: list[int], keyspace: str | None) -> dict[str, Any]:
        numbers = self._node.known_keyspaces.numbers()
        if keyspace is not None and keyspace not in numbers:
            raise NotFound(f"there is no keyspace {keyspace!r}")
        return self.placement_service.driver.scatter(shards, None if keyspace is None else numbers[keyspace])

    async def _take_off_here(self, *, shard: int, node: str, operator: int) -> dict[str, Any]:
        member = self._node.led_records().named(node)  # `node` may also be the id of a former member
        begun, conf = self.placement_service.driver.take_off(shard, member.record.node if member else node, operator)
        return {"operator": begun, "conf": conf}

    async def _merge_apart_here(self, *, shard: int, target: int, operator: int) -> dict[str, Any]:
        return {"operator": self.placement_service.driver.merge(shard, target, operator)}

    async def _drain_here(self, *, name: str) -> dict[str, Any]:
        await self._node.bind_founders()
        node = self._member(name)
        draining = set(self.placement_service.desired().draining.values())
        staying = [one.record.node for one in self._node.led_records().members if one.record.node not in draining]
        if staying == [node]:
            raise Invalid(f"cannot drain {name}: it is the last node that is not being drained")
        await self._node.write_meta(Put(0, draining_key(name), node.encode()))
        return {"draining": name}

    async def _undrain_here(self, *, name: str) -> dict[str, Any]:
        self._member(name)
        await self._node.write_meta(Delete(0, draining_key(name)))
        return {"draining": None, "node": name}

    async def _progress_here(self, *, name: str) -> dict[str, Any]:
        node = self._member(name)
        draining = node in self.placement_service.desired().draining.values()
        return self.placement_service.driver.drain_progress(node) | {"node": name, "draining": draining}

    def check_removal(self, member: MemberRecord, removed: Collection[str]) -> None:
        """Raise Invalid if removing this live node, which makes it exit, would cost a shard its majority.

        `removed`: ids of the nodes already removed.
        """
        driver = self.placement_service.driver
        if not driver.ready and not self._is_cut_off(member.node):
            raise Unavailable(WARMING_UP)
        shard = relies_on(driver.view, member.node, removed)
        if shard is not None:
            raise Invalid(
                f"shard {shard.id} would lose its majority permanently if {member.name} were removed; drain it "
                f"first: kvctl node drain {member.name} --wait"
            )

    def _is_cut_off(self, node: str) -> bool:
        """Whether the node has a meta replica but no connection to this leader. Usually it has just crashed, which
        gossip takes several seconds to confirm."""
        connected = node != self._host.environment.node and node in self._node.led(META_SHARD).node_of.values()
        return connected and not self._host.core.liveness.is_alive(node)

    def may_give_up(self, node: str) -> bool:
        """See `PlacementDriver.may_give_up`."""
        return self.placement_service.driver.may_give_up(node)

    def _member(self, name: str) -> str:
        """Return the member's node id. Raises NotFound."""
        known = self._node.led_records().named(name)
        if known is None:
            if self._node.led(META_SHARD).leads is None:
                raise NotLeader("the meta leader is still applying its log")
            raise NotFound(f"there is no member {name}")
        return known.record.node

    async def _settings_here(self) -> dict[str, Any]:
        desired = self.placement_service.desired()
        rows = [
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

    async def _set_settings_here(self, *, changes: dict[str, Any]) -> dict[str, Any]:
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
        await self._node.write_meta(Batch(0, writes))
        return await self._settings_here()

    def _key_of(self, name: str) -> str:
        """Return a setting's stored name, which identifies a keyspace by number instead of by name."""
        if not name.startswith(FACTOR_PREFIX):
            return name
        keyspace = name.removeprefix(FACTOR_PREFIX)
        return f"{FACTOR_PREFIX}{self._node.known_keyspaces.numbers().get(keyspace, keyspace)}"

    # -- the driver's actions, sent to the shard's leader ------------------------------------------------------------

    async def add_learner(self, shard: int, node: str, conf: int) -> ShardReport | None:
        return await self._at_shard("add_learner", shard, node=node, conf=conf)

    async def promote(self, shard: int, node: str, conf: int, *, other: str) -> ShardReport | None:
        return await self._at_shard("promote", shard, node=node, conf=conf, other=other)

    async def remove(self, shard: int, node: str, conf: int) -> ShardReport | None:
        return await self._at_shard("remove", shard, node=node, conf=conf)

    async def transfer(self, shard: int, node: str) -> ShardReport | None:
        await self._node.transfer(shard, node)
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

    async def _at_shard(self, operation: str, shard: int, **arguments: Any) -> ShardReport | None:
        arguments["shard"] = shard
        answer = await self._node.at_leader(shard, operation, arguments, seconds=CHANGE_SECONDS_MAX)
        return unpack_shard(answer["seen"]) if answer.get("seen") else None

    # -- at the shard's leader -------------------------------------------------------------------------------------

    async def _add_learner_here(self, *, shard: int, node: str, conf: int) -> dict[str, Any]:
        await self._change(shard, conf, CHANGE_SECONDS_MAX).add_learner(node)
        return self._shard_report(shard)

    async def _promote_here(self, *, shard: int, node: str, conf: int, other: str) -> dict[str, Any]:
        """Try for a short time only; the driver retries while its operator runs. This keeps the request of a
        cancelled operator from changing the membership much later."""
        with contextlib.suppress(TimeoutError):
            await self._change(shard, conf, CATCH_UP_SECONDS_MAX).promote(node, other=other or None)
        return self._shard_report(shard)

    async def _remove_here(self, *, shard: int, node: str, conf: int) -> dict[str, Any]:
        await self._change(shard, conf, CHANGE_SECONDS_MAX).remove(node)
        return self._shard_report(shard)

    def _change(self, shard: int, conf: int, seconds: float) -> ReplicaChange:
        return ReplicaChange(self._host, shard, timeout_seconds=seconds, conf=conf)

    def _shard_report(self, shard: int) -> dict[str, Any]:
        """Report the shard with its load. If it appeared idle, the driver would move more load to its leader."""
        reads, writes = self.placement_service.load(shard)
        try:
            report = report_shard(self._node.led(shard), reads=reads, writes=writes)
        except NotLeader:
            report = None
        return {"seen": pack(report) if report is not None else ""}
