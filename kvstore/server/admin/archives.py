"""Stores the reports of archive followers in the meta group, and shows the age of each keyspace's newest cut.

It also tells followers the cluster's time and ancestors, and records which keyspaces are being restored.

Invariant: a report involves only the meta group, and a repeated one writes at most one entry.
Invariant: the metrics come from the local meta replica, so they need no leader. Nodes without one export none.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from kvstore.base import documents
from kvstore.base.errors import Conflict, DamagedRecord, KVError, NotFound, NotLeader
from kvstore.base.ids import LOCK_KEYSPACE, META_SHARD
from kvstore.base.versions import Feature
from kvstore.operations import Delete, Put
from kvstore.server.admin.access import NodeAccess
from kvstore.server.admin.peers import calls
from kvstore.server.admin.policy import PolicyAdmin
from kvstore.server.meta import policy_edits
from kvstore.server.meta.archives import (
    ANCESTORS_KEY,
    ANCESTORS_MAX,
    ARCHIVES_MAX,
    ORIGINS_KEY,
    RESTORING_KEY,
    ArchiveReport,
    Origin,
    RestoredFrom,
    archive_key,
    awaiting_follower,
    describe,
    read_ancestors,
    read_archives,
    read_open_restores,
    read_origins,
    updated,
    with_origins,
)
from kvstore.server.meta.keyspaces import numbers_of, read_keyspaces
from kvstore.server.meta.policy import Tenant, read_site, read_tenants
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.state.shard import ShardState

logger = logging.getLogger(__name__)

RETRY_SECONDS = 1.0


class ArchiveAdmin:
    """Implements `service.protocol.Archives`."""

    def __init__(
        self, multiraft: MultiRaft, node: NodeAccess, policy: PolicyAdmin, numbers: Callable[[], Mapping[str, int]]
    ) -> None:
        self._multiraft = multiraft
        self._environment = multiraft.environment
        self._node = node
        self._policy = policy
        self._all_numbers = numbers
        self._changing = asyncio.Lock()
        self.handlers = [
            calls.archives.handled_by(self._list_here),
            calls.report_archive.handled_by(self._report_here),
            calls.forget_archive.handled_by(self._forget_here),
            calls.ancestors.handled_by(self._ancestors_here),
            calls.note_restore.handled_by(self._note_restore_here),
            calls.set_restoring.handled_by(self._set_restoring_here),
        ]
        metrics = self._environment.metrics
        metrics.add_gauge("kvstore_archive_cut_age_seconds", lambda: self._gauge(0))
        metrics.add_gauge("kvstore_archive_cut_age_limit_seconds", lambda: self._gauge(1))
        metrics.add_gauge("kvstore_archives_replaced", lambda: self._count("replaced_seconds"))
        metrics.add_gauge("kvstore_archives_shared", lambda: self._count("shared_with"))

    # -- on any node -------------------------------------------------------------------------------------------------

    async def all(self) -> list[documents.Archive]:
        return (await self._node.at_leader(META_SHARD, calls.archives()))["archives"]

    async def report(self, report: ArchiveReport) -> None:
        await self._node.at_leader(META_SHARD, calls.report_archive(report=report))

    async def forget(self, location: str) -> None:
        await self._node.at_leader(META_SHARD, calls.forget_archive(location=location))

    async def ancestors(self) -> documents.Ancestors:
        answer = await self._node.at_leader(META_SHARD, calls.ancestors())
        return {"clusters": answer.ancestors, "origins": msgspec.to_builtins(answer.origins)}

    async def note_restore(self, restored: RestoredFrom) -> None:
        await self._node.at_leader(META_SHARD, calls.note_restore(restored=restored))

    async def note_recovery(self, cluster: str) -> None:
        """For a recovered node: record that the cluster has begun, unless that is known. Tries until it succeeds.

        The recovery itself cannot, because it leaves a meta group alone that still has its majority.
        """
        origin = Origin(cluster, self.time_ms())
        while True:
            with suppress(KVError):
                if all(one["cluster"] != cluster for one in (await self.ancestors())["origins"]):
                    await self.note_restore(RestoredFrom([], origins=[origin]))
                return
            await asyncio.sleep(RETRY_SECONDS)

    async def set_restoring(self, keyspace: str, *, restoring: bool, closes: bool, copy: bool) -> None:
        """`copy` also marks it as a restored copy. That mark outlasts the restore."""
        if copy:
            self._environment.cluster_version.require(Feature.RESTORED_COPIES)
        closes = closes and self._environment.cluster_version.allows(Feature.CLOSED_RESTORES)
        call = calls.set_restoring(name=keyspace, restoring=restoring, closes=closes, copy=copy)
        await self._node.at_leader(META_SHARD, call)

    def time_ms(self) -> int:
        return self._environment.cluster_time.for_first_stamp()

    def cluster_version(self) -> str:
        return self._environment.cluster_version.text

    def _numbers(self) -> dict[str, int]:
        """Of the keyspaces that an archive can have."""
        return {name: number for name, number in self._all_numbers().items() if name != LOCK_KEYSPACE}

    def _rows(self, meta: ShardState) -> list[documents.Archive]:
        names = {number: name for name, number in self._numbers().items()}
        now_ms = self._environment.cluster_time.clock.wall_ms()
        return [describe(location, record, names, now_ms) for location, record in read_archives(meta).items()]

    def _local_rows(self) -> list[documents.Archive]:
        meta = self._multiraft.core.replicas.get(META_SHARD)
        if meta is None or meta.state is None:
            return []
        try:
            return self._rows(meta.state)
        except DamagedRecord as error:
            meta.report_damage(error)
            return []

    def _count(self, field: str) -> dict[str, float]:
        return {"": sum(row.get(field) is not None for row in self._local_rows())}

    def _gauge(self, field: int) -> dict[str, float]:
        """Each keyspace's age (0) or limit (1), in the archive where it is furthest behind relative to the limit."""
        rows = self._local_rows()
        cuts = [(one["name"], one["age_seconds"], row["age_limit_seconds"]) for row in rows for one in row["keyspaces"]]
        return {name: figures[field] for name, *figures in sorted(cuts, key=lambda cut: cut[1] / cut[2])}

    # -- on the meta leader ------------------------------------------------------------------------------------------

    def _meta(self) -> ShardState:
        replica = self._node.led(META_SHARD)
        if replica.state is None or replica.leads is None:
            raise NotLeader("the meta leader is still applying its log")
        return replica.state

    async def _list_here(self) -> calls.Archives:
        return {"archives": self._rows(self._meta())}

    async def _report_here(self, *, report: ArchiveReport) -> None:
        async with self._changing:
            if read_site(self._meta()).role != "active":  # its follower only waits
                return
            records = read_archives(self._meta())
            old = records.get(report.location)
            if old is None and len(records) >= ARCHIVES_MAX:
                raise Conflict(f"{ARCHIVES_MAX} archives are monitored already; remove one with kvctl archive forget")
            now_ms = self._environment.cluster_time.clock.wall_ms()
            record = updated(old, report, set(self._numbers().values()), now_ms)
            if record is not None:
                await self._node.write_meta(Put(0, archive_key(report.location), msgspec.msgpack.encode(record)))
            for location, other in records.items():  # the follower may know that archive by another name
                if other.restored and location != report.location:
                    await self._node.write_meta(Delete(0, archive_key(location)))
        if old is None:
            logger.info("monitoring the archive at %s", report.location)

    async def _ancestors_here(self) -> calls.Ancestors:
        return calls.Ancestors(read_ancestors(self._meta()), read_origins(self._meta()))

    async def _note_restore_here(self, *, restored: RestoredFrom) -> None:
        async with self._changing:
            if restored.origins:  # first, because an ancestor without one is judged more leniently
                origins = with_origins(read_origins(self._meta()), restored.origins)
                await self._node.write_meta(Put(0, ORIGINS_KEY, msgspec.msgpack.encode(origins)))
            if restored.clusters:
                ancestors = list(dict.fromkeys([*read_ancestors(self._meta()), *restored.clusters]))[-ANCESTORS_MAX:]
                await self._node.write_meta(Put(0, ANCESTORS_KEY, msgspec.msgpack.encode(ancestors)))
            if restored.archive is not None and not read_archives(self._meta()):
                record = awaiting_follower(self._numbers().values(), self._environment.cluster_time.clock.wall_ms())
                await self._node.write_meta(Put(0, archive_key(restored.archive), msgspec.msgpack.encode(record)))

    async def _set_restoring_here(
        self, *, name: str, restoring: bool, closes: bool = False, copy: bool = False
    ) -> None:
        async with self._changing:
            old, numbers = read_open_restores(self._meta()), numbers_of(read_keyspaces(self._meta()))
            if (number := numbers.get(name)) is None:
                raise NotFound(f"there is no keyspace {name!r}")
            was_closed = read_tenants(self._meta()).get(number, Tenant()).restoring
            closed = restoring and (closes or was_closed)
            new = (old | {number} if restoring and not closed else old - {number}) & set(numbers.values())
            writes = [Put(0, RESTORING_KEY, msgspec.msgpack.encode(sorted(new)))] if new != old else []
            marks = {"restoring": closed, **({"restored_copy": True} if copy else {})}
            if closed or was_closed or copy:  # even if it is marked already, so that live nodes know when this returns
                await self._policy.change(lambda policy: policy_edits.set_marks(policy, number, **marks), writes)
            elif writes:
                await self._node.write_meta(writes[0])

    async def _forget_here(self, *, location: str) -> None:
        async with self._changing:
            records = read_archives(self._meta())
            if location not in records:
                known = ", ".join(records) or "none"
                raise NotFound(f"no archive at {location!r} is monitored; monitored archives: {known}")
            await self._node.write_meta(Delete(0, archive_key(location)))
