"""Chooses which replicas to keep, from the surveys of the surviving nodes. Pure.

A shard that still has a majority is left unchanged. For every other shard, the most up-to-date replica (by last term,
then last index, as in Raft) becomes the only voter and the others are dropped. Placement later re-replicates it.
A corrupt replica counts towards no majority and is never kept.
Shards of a keyspace that any survivor knows to be deleted are left out; the nodes destroy them after they start.

Invariant: a plan covers every other keyspace, including the system keyspace, without gaps or overlaps.
Invariant: the plan depends only on the surveys and the new cluster id.
"""

from collections.abc import Iterable, Sequence
from enum import StrEnum

import msgspec

from kvstore.backup_format.cover import Overlap, gaps
from kvstore.base.ids import DEFAULT_KEYSPACE, META_SHARD, SYSTEM_KEYSPACE
from kvstore.base.shards import keyspace_range
from kvstore.operations import encode
from kvstore.server.recovery.findings import Finding
from kvstore.server.recovery.repairs import find_repairs
from kvstore.server.recovery.survey import FORMAT, NodeSurvey, ReplicaSurvey

ID_STEP = 1_000
"""Margin for ids that so far appear only in a log: surveys read the flushed state."""


class Fate(StrEnum):
    LEAVE = "leave"  # the shard has its majority
    KEEP = "keep"  # this replica becomes the only voter
    DROP = "drop"  # another replica is kept


class ShardPlan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    group: int
    fates: dict[str, Fate]  # by id, for each node that has a replica
    keeper: str = ""  # node id of the kept replica, if any
    keeper_id: int = 0  # its replica id
    last_index: int = 0
    last_term: int = 0
    stamp: int = 0  # timestamp in ms of the last flushed write
    unsure: int = 0  # entries kept although not known to be committed
    cut: int = 0  # entries discarded, starting at a membership change, split or merge not known to be committed
    damaged: bool = False
    revision: int = 0  # the highest flushed in its keyspace, which a missed merge could have passed to this shard
    kept_revision: int = 0  # at the end of the kept log: later writes are lost
    kept_stamp: int = 0  # likewise
    repairs: tuple[bytes, ...] = ()  # each entry to append, encoded; `RecoveryPlan.findings` describes them
    corrupt: dict[str, str] = {}  # by node id: what is wrong with its replica
    missed: int = 0  # entries that a corrupt replica knows to be committed, and the kept log lacks


class RecoveryPlan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    format: int = FORMAT
    cluster: str  # the old cluster id
    new_cluster: str
    nodes: dict[str, str]  # node id -> name, of the survivors
    next_id: int  # next shard or keyspace id, if the meta group is recovered from one replica
    shards: tuple[ShardPlan, ...]
    deleted: tuple[int, ...] = ()  # keyspace numbers
    findings: tuple[Finding, ...] = ()  # the broken references between shards; unrepaired ones first

    @property
    def lost(self) -> list[ShardPlan]:
        """The shards that have lost their majority."""
        return [shard for shard in self.shards if shard.keeper]


class NoPlan(Exception):
    """Recovery is not possible. `reasons` has one line per problem."""

    def __init__(self, reasons: Sequence[str]) -> None:
        super().__init__("; ".join(reasons))
        self.reasons = list(reasons)


def make_plan(surveys: Sequence[NodeSurvey], *, new_cluster: str) -> RecoveryPlan:
    """Raises NoPlan."""
    clusters = {one.cluster for one in surveys}
    nodes = {one.node: one.name for one in surveys}
    if len(clusters) != 1 or len(nodes) != len(surveys):
        raise NoPlan(["the surveys come from different clusters, or include one node twice"])
    deleted = {number for one in surveys for number in one.deleted}
    replicas = [replica for one in surveys for replica in one.replicas]
    obsolete = {one.group for one in replicas if one.descriptor is not None and one.descriptor.keyspace in deleted}
    groups = sorted({one.group for one in replicas} - obsolete)
    reasons: list[str] = []
    shards = []
    for group in groups:
        shard = _plan_shard(group, surveys, reasons)
        if shard is not None:
            shards.append(shard)
    next_id = max(one.next_id for one in surveys) + ID_STEP
    plan = RecoveryPlan(
        cluster=clusters.pop(),
        new_cluster=new_cluster,
        nodes=nodes,
        next_id=next_id,
        shards=tuple(shards),
        deleted=tuple(sorted(deleted)),
    )
    if uncovered := _uncovered(plan, surveys):
        reasons += _only_corrupt(sorted(set(groups) - {shard.group for shard in shards}), surveys) + uncovered
    reasons += _removed(plan, surveys)
    if reasons:
        raise NoPlan(reasons)
    repairs, findings = find_repairs({shard.group: shard.keeper for shard in shards}, surveys)
    shards = [msgspec.structs.replace(one, repairs=tuple(map(encode, repairs.get(one.group, ())))) for one in shards]
    return msgspec.structs.replace(plan, shards=tuple(shards), findings=tuple(findings))


def _plan_shard(group: int, surveys: Sequence[NodeSurvey], reasons: list[str]) -> ShardPlan | None:
    held = {one.node: replica for one in surveys if (replica := one.replica(group)) is not None}
    usable = {node: replica for node, replica in held.items() if replica.usable}
    if not usable:
        return None  # the coverage check decides whether keys are missing
    corrupt = {node: replica.why for node, replica in held.items() if replica.corrupt}
    described = [replica for replica in held.values() if replica.usable or replica.descriptor is not None]
    newest = max(described, key=lambda one: (one.applied, one.last_term, one.last_index))
    intact = {replica.replica_id for replica in usable.values() if not replica.damaged}
    if all(_has_majority(voters, intact) for voters in newest.voters if voters):
        for node, one in usable.items():
            if newest.applied < one.reshaped_at <= one.commit:  # the membership may have changed since the flush
                reasons.append(_unflushed(one, _name(surveys, node)))
        return ShardPlan(group=group, fates=dict.fromkeys(held, Fate.LEAVE), corrupt=corrupt)
    # A replica that lost log records may lack acknowledged writes, so it is the last resort.
    keeper = _most_advanced({node: one for node, one in usable.items() if not one.damaged} or usable)
    kept = usable[keeper]
    if 0 < kept.reshaped_at <= kept.commit:
        reasons.append(_unflushed(kept, _name(surveys, keeper)))
    end = kept.reshaped_at - 1 if kept.reshaped_at else kept.last_index
    return ShardPlan(
        group=group,
        fates={node: Fate.KEEP if node == keeper else Fate.DROP for node in held},
        keeper=keeper,
        keeper_id=kept.replica_id,
        last_index=kept.last_index,
        last_term=kept.last_term,
        stamp=kept.stamp,
        unsure=max(0, end - kept.commit),
        cut=kept.last_index - end,
        damaged=kept.damaged,
        revision=_highest_revision(kept, surveys),
        kept_revision=kept.references.revision if kept.references else 0,
        kept_stamp=kept.references.stamp if kept.references else 0,
        corrupt=corrupt,
        missed=max([0, *(held[node].commit - end for node in corrupt)]),
    )


def _removed(plan: RecoveryPlan, surveys: Sequence[NodeSurvey]) -> list[str]:
    """A node that the kept records list as removed would exit, and take its replicas with it."""
    keeper = next((shard.keeper for shard in plan.shards if shard.group == META_SHARD), "")
    removed = {node for one in surveys if one.records and keeper in ("", one.node) for node in one.records.removed}
    return [
        f"{one.name} was removed from the cluster and cannot run again: plan without its survey"
        for one in surveys
        if one.node in removed
    ]


def _only_corrupt(groups: Sequence[int], surveys: Sequence[NodeSurvey]) -> list[str]:
    """Name the corrupt replicas of shards that have no usable one."""
    reasons = []
    for group in groups:
        copies = [
            f"{one.name}: {replica.why}" for one in surveys if (replica := one.replica(group)) and replica.corrupt
        ]
        if copies:
            reasons.append(f"shard {group} has only damaged copies ({'; '.join(copies)})")
    return reasons


def _highest_revision(kept: ReplicaSurvey, surveys: Sequence[NodeSurvey]) -> int:
    assert kept.descriptor is not None
    replicas = (replica for one in surveys for replica in one.replicas)
    return max(
        one.revision for one in replicas if one.descriptor and one.descriptor.keyspace == kept.descriptor.keyspace
    )


def _unflushed(replica: ReplicaSurvey, name: str) -> str:
    return (
        f"shard {replica.group} on {name}: a membership change, split or merge at index {replica.reshaped_at} is "
        "committed but not flushed: start the node once, alone if necessary, stop it after 10 seconds, and "
        "survey it again"
    )


def _most_advanced(replicas: dict[str, ReplicaSurvey]) -> str:
    """Return the node of the best replica, avoiding one whose log would be truncated before a change that another
    replica knows to be committed."""
    committed = max(replica.commit for replica in replicas.values())

    def rank(node: str) -> tuple[bool, int, int, str]:
        one = replicas[node]
        return not one.commit < one.reshaped_at <= committed, one.last_term, one.last_index, node

    return max(replicas, key=rank)


def _has_majority(voters: tuple[int, ...], intact: Iterable[int]) -> bool:
    return 2 * len(set(voters) & set(intact)) > len(voters)


def _name(surveys: Sequence[NodeSurvey], node: str) -> str:
    return next(one.name for one in surveys if one.node == node)


def _uncovered(plan: RecoveryPlan, surveys: Sequence[NodeSurvey]) -> list[str]:
    """Describe the gaps and overlaps in the ranges of the remaining replicas."""
    numbers = {int(SYSTEM_KEYSPACE), int(DEFAULT_KEYSPACE)}.union(*[one.keyspaces.values() for one in surveys])
    numbers |= {
        replica.descriptor.keyspace
        for one in surveys
        for replica in one.replicas
        if replica.corrupt and replica.descriptor is not None
    }
    ranges: dict[int, list[tuple[bytes, bytes]]] = {number: [] for number in sorted(numbers - set(plan.deleted))}
    for shard in plan.shards:
        seen = [one.replica(shard.group) for one in surveys if shard.keeper in ("", one.node)]
        known = [one for one in seen if one is not None and one.descriptor is not None]
        descriptor = max(known, key=lambda one: one.applied).descriptor
        assert descriptor is not None
        ranges.setdefault(descriptor.keyspace, []).append((descriptor.start, descriptor.end))
    reasons = []
    if not any(shard.group == META_SHARD for shard in plan.shards):
        reasons.append("no survivor has the cluster's records (shard 1)")
    for keyspace, parts in sorted(ranges.items()):
        try:
            missing = gaps(keyspace_range(keyspace), parts)
        except Overlap as error:
            reasons.append(
                f"a surviving replica predates a split or a merge that other survivors have applied: {error}"
            )
            continue
        reasons += [f"no survivor has the keys from {low!r} to {high!r}" for low, high in missing]
    return reasons
