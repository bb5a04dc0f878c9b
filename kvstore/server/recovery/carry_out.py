"""Applies a recovery plan to one survivor's directory. If interrupted, it can safely be run again.

The new cluster id is made durable first, which fences off the old nodes. Each kept replica then becomes its shard's
only voter, and each dropped replica gets a tombstone. The node deletes tombstoned data at its next start.

Invariant: a plan is refused once the node has run after it, since it would discard new members and their writes.
Invariant: a replica is read in full just before it is kept, whatever its survey said.
Invariant: a kept replica is the only voter, its membership epoch exceeds all earlier ones, and no unapplied entry
           changes its membership or range.
Invariant: a shard's repairs are appended once, in the same write as the rise of its revision and after it.
Invariant: no shard or keyspace id that a survivor has seen is reused, even if the kept meta replica is stale.
"""

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from kvstore.base.errors import DamagedRecord, StartRefused
from kvstore.base.ids import META_SHARD
from kvstore.base.shards import Replica, ReplicaRole, ShardDescriptor
from kvstore.operations import Put, encode
from kvstore.operations.etcd import CompactTo
from kvstore.server.meta import keyspaces, shard_ids
from kvstore.server.meta.keyspace_tombstones import tombstone_writes
from kvstore.server.recovery.findings import Report, save_report
from kvstore.server.recovery.plan import Fate, RecoveryPlan, ShardPlan
from kvstore.server.recovery.revisions import raised_image, raising_operation
from kvstore.server.recovery.survey import (
    NotUsable,
    ReplicaSurvey,
    StoppedNode,
    first_structural_entry,
    survey_replicas,
)
from kvstore.server.state.command import DecodedWrite, Write, encode_payload
from kvstore.server.state.shard_meta import decode_meta, encode_meta
from kvstore.storage.protocol import LogWrite, ReplicaIdentity, ShardImage
from raft import Entry, EntryKind

CONF_STEP = 1_000
"""Added to the membership epoch, to exceed any changes made by the lost nodes that this replica missed."""


def check_plan(node: StoppedNode, plan: RecoveryPlan) -> dict[int, ReplicaSurvey]:
    """Read the node's replicas again, and return them by shard if the plan still fits them. Raises NotUsable."""
    identity = node.identity
    if identity.node not in plan.nodes:
        raise NotUsable(f"the node in {node.path} is not part of the plan")
    if identity.cluster not in (plan.cluster, plan.new_cluster):
        raise NotUsable(
            f"{node.path} belongs to cluster {identity.cluster}, but the plan is for cluster {plan.cluster}"
        )
    begun = identity.cluster == plan.new_cluster
    if begun and identity.boots != identity.recovered:
        raise NotUsable(f"{node.path}: the node has run since this plan was applied; survey all nodes again")
    found = {replica.group: replica for replica in survey_replicas(node)}
    for shard in plan.shards:
        if shard.fates.get(identity.node) is Fate.KEEP:
            _check_kept(node, shard, found.get(shard.group), begun=begun)
    return found


async def carry_out(node: StoppedNode, plan: RecoveryPlan) -> list[ShardPlan]:
    """Return the shards that were changed. Raises NotUsable, in which case nothing was changed unless a write
    failed."""
    identity, found = node.identity, check_plan(node, plan)
    own = [shard for shard in plan.shards if identity.node in shard.fates]
    try:
        node.raise_format()
    except StartRefused as error:
        raise NotUsable(str(error)) from None
    if plan.findings:
        try:
            save_report(node.path, Report(plan.new_cluster, plan.findings))
        except OSError as error:
            raise NotUsable(f"{node.path}: the report cannot be written: {error.strerror}") from None
    renewed = msgspec.structs.replace(identity, cluster=plan.new_cluster, recovered=identity.boots)
    node.log.set_node_identity(renewed)
    changed = []
    for shard in own:
        replica = found.get(shard.group)
        fate = shard.fates[identity.node]
        if replica is None or fate is Fate.LEAVE:
            continue  # already dropped, or to be left unchanged
        if fate is Fate.KEEP:
            await _keep(node, replica)
            if shard.group == META_SHARD:
                await _update_records(node, replica, shard, plan)
            else:
                await _update_data(node, replica, shard, plan)
        else:
            tombstone = ReplicaIdentity(replica_id=replica.replica_id, tombstone=True)
            write = LogWrite(group=shard.group, identity=tombstone, destroy=True)
            await _write_durably(node, lambda done, write=write: node.log.submit([write], done))  # type: ignore[misc]
        changed.append(shard)
    return changed


def _check_kept(node: StoppedNode, shard: ShardPlan, replica: ReplicaSurvey | None, *, begun: bool) -> None:
    if replica is not None and replica.corrupt:
        raise NotUsable(
            f"{node.path}: the plan keeps this replica of shard {shard.group}, but it is damaged: {replica.why}; "
            "survey all nodes again"
        )
    if replica is None or not replica.usable or replica.replica_id != shard.keeper_id:
        raise NotUsable(f"{node.path}: shard {shard.group} does not match the plan; survey the node again")
    if not begun and (replica.last_index, replica.last_term) != (shard.last_index, shard.last_term):
        raise NotUsable(
            f"{node.path}: shard {shard.group} has changed since the survey; keep the node stopped and survey it again"
        )
    try:
        for operations in shard.repairs:
            DecodedWrite.decode(Write(0, b"", 0, 0, msgspec.Raw(operations)))
    except DamagedRecord as error:
        raise NotUsable(f"the plan's repairs of shard {shard.group} are corrupt: {error}") from None


def _is_alone(replica: ReplicaSurvey) -> bool:
    return replica.voters == ((replica.replica_id,), ())


async def _keep(node: StoppedNode, replica: ReplicaSurvey) -> None:
    group = replica.group
    log = node.log.open_group(group, verify_from=replica.applied)
    writes = []
    if replica.last_index > log.last_index():
        writes.append(LogWrite(group=group, reset=(replica.applied, node.state.shards()[group].applied_term)))
    structural = first_structural_entry(log, replica.applied) if not writes else 0
    if structural:  # overwrite it with an empty entry, which truncates the rest of the log
        empty = Entry(log.term(structural), structural, EntryKind.NORMAL, b"")
        writes.append(LogWrite(group=group, entries=[empty]))
    if log.identity.damaged_at:
        intact = msgspec.structs.replace(log.identity, damaged_at=0)
        writes.append(LogWrite(group=group, identity=intact))
    if writes:
        await _write_durably(node, lambda done: node.log.submit(writes, done))
    if not _is_alone(replica):
        image = alone(node.state.shards()[group], replica.replica_id, node.identity.node)
        await _write_durably(node, lambda done: node.state.create_shard(group, image, done))


async def _update_records(node: StoppedNode, records: ReplicaSurvey, shard: ShardPlan, plan: RecoveryPlan) -> None:
    """Raise the id counters and repeat the deletions in a final log entry, which overrides earlier ones. Idempotent."""
    puts = [Put(0, key, b"%d" % plan.next_id) for key in (shard_ids.KEY, keyspaces.NEXT_NUMBER)]
    puts += tombstone_writes(plan.deleted)
    await _append(node, records, [*shard.repairs, encode(puts)])


async def _update_data(node: StoppedNode, replica: ReplicaSurvey, shard: ShardPlan, plan: RecoveryPlan) -> None:
    """Raise the revision and append the repairs. Idempotent."""
    group, seen = replica.group, shard.revision or replica.revision
    image = node.state.shards()[group]
    meta = decode_meta(image.meta)
    if meta.merging is not None:
        raised = raised_image(image, seen, replica.stamp)
        await _write_durably(node, lambda done: node.state.create_shard(group, raised, done))
        return
    log = node.log.open_group(group, verify_from=replica.applied)
    try:
        operation = raising_operation(image, log, seen, replica.stamp, plan.new_cluster)
    except DamagedRecord as error:
        raise NotUsable(f"{node.path}: the log of shard {group} is corrupt: {error}") from None
    if operation is not None:
        entries = [encode([operation])]
        if meta.settings is not None and meta.settings.etcd:
            # etcd watches resume by revision alone. One that has seen a lost write must list the keys again.
            entries.append(encode([CompactTo(0, operation.revision)]))
        await _append(node, replica, [*entries, *shard.repairs])


async def _append(node: StoppedNode, replica: ReplicaSurvey, encoded: Sequence[bytes]) -> None:
    """Append one entry for each list of operations, all in one write."""
    assert replica.descriptor is not None
    writes = [Write(replica.descriptor.version, b"", 0, 0, msgspec.Raw(operations)) for operations in encoded]
    log = node.log.open_group(replica.group, verify_from=replica.applied)
    last = log.last_index()
    entries = [
        Entry(log.term(last), index, EntryKind.NORMAL, encode_payload(replica.stamp, [write]))
        for index, write in enumerate(writes, last + 1)
    ]
    await _write_durably(node, lambda done: node.log.submit([LogWrite(group=replica.group, entries=entries)], done))


def alone(image: ShardImage, replica_id: int, node: str) -> ShardImage:
    """The same state with this replica as its only voter."""
    meta = decode_meta(image.meta)
    old: ShardDescriptor = meta.descriptor
    only = (Replica(node, replica_id, ReplicaRole.VOTER),)
    descriptor = msgspec.structs.replace(old, conf=old.conf + CONF_STEP, replicas=only)
    return msgspec.structs.replace(
        image,
        conf_state=((replica_id,), (), (), (), False),
        meta=encode_meta(msgspec.structs.replace(meta, descriptor=descriptor)),
    )


async def _write_durably(node: StoppedNode, submit: Callable[[Callable[[], None]], None]) -> None:
    """Submit a write and wait until it is durable. Raises NotUsable if the disk fails."""
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    submit(lambda: done.set_result(None))
    await asyncio.wait((done, node.failed), return_when=asyncio.FIRST_COMPLETED)
    if node.failed.done():
        raise NotUsable(f"{node.path}: a write failed: {node.failed.result()!r}")
