"""Carries a plan out in one survivor's directory. It may be cut off at any moment, and is then done again.

First, durable before all else, comes the new cluster's id, behind which no old node can follow; then shard by shard the
replicas that go on alone, and the tombstones of those that are dropped (their data is deleted when the node starts, as
after any crash between a tombstone and its deletes).

Invariant: no plan is carried out again once the node has run on what was made of its directory: new members of the
           shards, and what they have written, would go the way of the old.
Invariant: what goes on has its own replica as its only voter, a membership epoch above every one that was, and no entry
           behind its state that would bring another membership or shape back.
Invariant: no id of a shard or keyspace that a survivor has seen is given out again, whatever the cluster's records that
           go on have heard of.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec

from kvstore.base.ids import META_SHARD
from kvstore.base.operations import Put, encode
from kvstore.base.shards import Replica, ReplicaRole, ShardDescriptor
from kvstore.meta import keyspaces, shard_ids
from kvstore.recovery.plan import Fate, Plan, ShardPlan
from kvstore.recovery.survey import NotUsable, ReplicaSurvey, StoppedNode, first_reshape, survey
from kvstore.state.command import Write, encode_payload
from kvstore.state.shard_meta import decode_meta, encode_meta
from kvstore.storage.protocol import LogWrite, ReplicaIdentity, ShardImage
from raft import Entry, EntryKind

CONF_STEP = 1_000
"""Above every change of the members that the lost nodes can have made and this replica has not heard of."""


async def carry_out(node: StoppedNode, plan: Plan) -> list[ShardPlan]:
    """The shards of which something was changed here. Raises NotUsable: nothing was changed unless a disk failed."""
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
    found = {replica.group: replica for replica in survey(node).replicas}
    own = [shard for shard in plan.shards if identity.node in shard.fates]
    for shard in own:
        _check(node, shard, found.get(shard.group), begun=begun)
    renewed = msgspec.structs.replace(identity, cluster=plan.new_cluster, recovered=identity.boots)
    node.log.set_node_identity(renewed)
    changed = []
    for shard in own:
        replica = found.get(shard.group)
        fate = shard.fates[identity.node]
        if replica is None or fate is Fate.LEAVE:
            continue  # dropped before already
        if fate is Fate.KEEP:
            await _keep(node, replica)
            if shard.group == META_SHARD:
                await _begin_ids_at(node, replica, plan.next_id)
        else:
            buried = ReplicaIdentity(replica_id=replica.replica_id, tombstone=True)
            write = LogWrite(group=shard.group, identity=buried, destroy=True)
            await _done(node, lambda done, write=write: node.log.submit([write], done))  # type: ignore[misc]
        changed.append(shard)
    return changed


def _check(node: StoppedNode, shard: ShardPlan, replica: ReplicaSurvey | None, *, begun: bool) -> None:
    fate = shard.fates[node.identity.node]
    if fate is not Fate.KEEP:
        return
    if replica is None or not replica.usable or replica.replica_id != shard.keeper_id:
        raise NotUsable(f"{node.path}: shard {shard.group} does not match the plan; survey the node again")
    if not begun and (replica.last_index, replica.last_term) != (shard.last_index, shard.last_term):
        raise NotUsable(
            f"{node.path}: shard {shard.group} has changed since the survey; keep the node stopped and survey it again"
        )


def _is_alone(replica: ReplicaSurvey) -> bool:
    return replica.voters == ((replica.replica_id,), ())


async def _keep(node: StoppedNode, replica: ReplicaSurvey) -> None:
    group = replica.group
    log = node.log.open_group(group, verify_from=replica.applied)
    writes = []
    if replica.last_index > log.last_index():
        writes.append(LogWrite(group=group, reset=(replica.applied, node.state.shards()[group].applied_term)))
    reshaped = first_reshape(log, replica.applied) if not writes else 0
    if reshaped:  # an empty entry takes its place, and what stands behind it goes
        empty = Entry(log.term(reshaped), reshaped, EntryKind.NORMAL, b"")
        writes.append(LogWrite(group=group, entries=[empty]))
    if log.identity.damaged_at:
        sound = msgspec.structs.replace(log.identity, damaged_at=0)
        writes.append(LogWrite(group=group, identity=sound))
    if writes:
        await _done(node, lambda done: node.log.submit(writes, done))
    if not _is_alone(replica):
        image = alone(node.state.shards()[group], replica.replica_id, node.identity.node)
        await _done(node, lambda done: node.state.create_shard(group, image, done))


async def _begin_ids_at(node: StoppedNode, records: ReplicaSurvey, next_id: int) -> None:
    """By an entry behind all others, since those may give out ids too. Done twice it is the same."""
    assert records.descriptor is not None
    puts = [Put(0, key, b"%d" % next_id) for key in (shard_ids.KEY, keyspaces.NEXT_NUMBER)]
    write = Write(records.descriptor.version, b"", 0, 0, msgspec.Raw(encode(puts)))
    log = node.log.open_group(META_SHARD, verify_from=records.applied)
    last = log.last_index()
    entry = Entry(log.term(last), last + 1, EntryKind.NORMAL, encode_payload(records.stamp, [write]))
    await _done(node, lambda done: node.log.submit([LogWrite(group=META_SHARD, entries=[entry])], done))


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


async def _done(node: StoppedNode, submit: Callable[[Callable[[], None]], None]) -> None:
    """Until it is durable. Raises NotUsable when the disk fails."""
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    submit(lambda: done.set_result(None))
    await asyncio.wait((done, node.failed), return_when=asyncio.FIRST_COMPLETED)
    if node.failed.done():
        raise NotUsable(f"{node.path}: a write failed: {node.failed.result()!r}")
