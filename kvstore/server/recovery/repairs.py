"""Checks the references between the shards that a plan keeps, and collects the repairs and findings. Pure."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from kvstore.base.ids import DEFAULT_KEYSPACE, DEFAULT_KEYSPACE_NAME, META_SHARD
from kvstore.base.shards import ShardDescriptor, user_bounds
from kvstore.operations import Mutation
from kvstore.server.recovery.findings import Finding, listing, range_text, time_text
from kvstore.server.recovery.keyspace import Keyspace, Shard
from kvstore.server.recovery.leases import check_leases
from kvstore.server.recovery.records import RecordRepairs
from kvstore.server.recovery.references import References
from kvstore.server.recovery.survey import NodeSurvey, ReplicaSurvey
from kvstore.server.recovery.transactions import check_transactions

FINDINGS_MAX = 10_000  # of each kind in a keyspace; `range` findings then stand for the rest

Repairs = dict[int, list[list[Mutation]]]
"""The log entries to append, by shard."""


def find_repairs(keepers: Mapping[int, str], surveys: Sequence[NodeSurvey]) -> tuple[Repairs, list[Finding]]:
    """`keepers` has the node that each shard is recovered from, or "" if it has its majority."""
    copies: dict[int, dict[str, ReplicaSurvey]] = {}
    for one in surveys:
        for replica in one.replicas:
            if replica.usable and keepers.get(replica.group) in ("", one.node):
                copies.setdefault(replica.group, {})[one.node] = replica
    names = {int(DEFAULT_KEYSPACE): DEFAULT_KEYSPACE_NAME}
    for one in surveys:
        known = one.keyspaces | (one.records.keyspaces if one.records else {})
        names |= {number: name for name, number in known.items()}
    kept = next((one.records for one in surveys if one.node == keepers[META_SHARD]), None)
    policies = [one.policy for one in surveys] + [one.records.policy for one in surveys if one.records]
    records = None if kept is None else RecordRepairs(kept, policies, names)
    by_keyspace: dict[int, list[tuple[ShardDescriptor, str, Shard]]] = {}
    for group, replicas in sorted(copies.items()):
        if group != META_SHARD:
            found = _shard(replicas, recovered=bool(keepers[group]))
            by_keyspace.setdefault(found[0].keyspace, []).append(found)
    repairs: Repairs = {}
    findings: list[Finding] = []
    for number, members in sorted(by_keyspace.items()):
        shards = [shard for *_, shard in members]
        if records is not None:
            first, node, _ = min(members, key=lambda one: one[0].start)
            records.add_keyspace(first, node, [one.seen.settings for one in shards if one.seen.settings])
        name = (records.names if records else names).get(number, f"number {number}")
        findings += check_keyspace(Keyspace(name, shards))
        repairs |= {shard.id: shard.repairs for shard in shards}
    if records is not None:
        repairs[META_SHARD] = records.entries()
        findings += records.findings
        findings += _without_shards(kept.keyspaces if kept else {}, by_keyspace, surveys)
    elif keepers[META_SHARD]:
        text = "shard 1 could not be checked: keyspaces, limits and credentials may be out of date"
        findings.append(Finding(kind="credential", repaired=False, message=text, shards=(META_SHARD,)))
    return repairs, sorted(findings, key=lambda one: one.repaired)


def _shard(replicas: Mapping[str, ReplicaSurvey], *, recovered: bool) -> tuple[ShardDescriptor, str, Shard]:
    """With a majority, the most advanced log has every committed entry."""
    descriptor = max(replicas.values(), key=lambda one: one.applied).descriptor
    assert descriptor is not None
    current = {
        node: one for node, one in replicas.items() if one.descriptor and one.descriptor.version == descriptor.version
    }
    node, best = max(
        current.items(), key=lambda item: (item[1].last_term, item[1].last_index, item[1].applied, item[0])
    )
    ahead = any((one.last_term, one.last_index) > (best.last_term, best.last_index) for one in replicas.values())
    known = best.references is not None and (recovered or not (ahead or best.reshaped_at))
    seen = best.references or References(revision=best.revision, stamp=best.stamp, horizon=0, commits_after=0)
    return descriptor, node, Shard(descriptor.id, user_bounds(descriptor), recovered, seen, known)


def check_keyspace(keyspace: Keyspace) -> list[Finding]:
    """Also fills in the shards' `repairs`."""
    if not keyspace.recovered or len(keyspace.shards) == 1:
        return []
    check_transactions(keyspace)
    check_leases(keyspace)
    counts: Counter[str] = Counter()
    findings = []
    for finding in sorted(keyspace.findings, key=lambda one: one.repaired):
        counts[finding.kind] += 1
        if counts[finding.kind] <= FINDINGS_MAX:
            findings.append(finding)
        elif not finding.repaired:
            for shard in keyspace.recovered:
                if shard.id in finding.shards:
                    shard.doubts.update(finding.shards)
    return [*_doubts(keyspace), *findings]


def _doubts(keyspace: Keyspace) -> Iterator[Finding]:
    for shard in keyspace.recovered:
        if others := sorted(shard.doubts - {shard.id}):
            seen = shard.seen
            yield Finding(
                kind="range",
                repaired=False,
                message=f"shard {shard.id} ({range_text(shard.range)}) may disagree with shard {listing(others)} about "
                f"transactions and leases after its revision {seen.revision} ({time_text(seen.stamp)}); "
                "the surviving data does not tell which",
                keyspace=keyspace.name,
                shards=(shard.id, *others),
                ranges=(shard.range,),
                revision=seen.revision,
                time_ms=seen.stamp,
            )


def _without_shards(names: Mapping[str, int], present: Iterable[int], surveys: Sequence[NodeSurvey]) -> list[Finding]:
    """The plan refuses a flushed record without shards. One in the log may belong to an unfinished creation."""
    accounted = {*present, *(number for one in surveys for number in one.deleted)}
    text = "no shard of this new keyspace survives: delete it and create it again"
    return [
        Finding(kind="keyspace", repaired=False, message=text, keyspace=name)
        for name, number in sorted(names.items())
        if number not in accounted
    ]
