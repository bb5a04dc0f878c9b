"""The records of a cluster's changes of role, and of a standby's progress. Pure.

Keys in the system keyspace: `standby/head`, and `standby/cuts/NUMBER` for each keyspace. The role is in the policy.

Invariant: every change names the turn that follows the stored one. So of two writers one fails, and a delayed change
           never undoes a later one.
Invariant: the records hold times, not ages, so a lag keeps growing while the applier is silent.
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from kvstore.base import documents
from kvstore.base.errors import Conflict
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.site import CONDITIONS, ENTRIES_MAX, OWN, AppliedCut, Following, Site, SiteChange, may_become
from kvstore.operations import Cas, Delete, Put
from kvstore.server.meta import policy_edits
from kvstore.server.meta.archives import age_limit_seconds, archive_key, read_archives
from kvstore.server.meta.keyspaces import take_next_number
from kvstore.server.meta.members import all_items
from kvstore.server.meta.policy import Policy, policy_version, read_site
from kvstore.server.state.shard import ShardState

_HEAD_KEY = b"standby/head"
_CUTS = b"standby/cuts/"
UNREPORTED_MS = 60_000  # an applier reports several times within this


class Head(msgspec.Struct, frozen=True, omit_defaults=True):
    turn: int = 0
    change: str = ""  # the id of the last one
    since_ms: int = 0  # when the role began
    following: Following | None = None
    reported_ms: int = 0  # when that was last given
    own: tuple[str, ...] = ()  # see SiteChange


class _StoredCut(msgspec.Struct, frozen=True, array_like=True):
    epoch: int  # the record is void in a later one
    cut: AppliedCut


def read_head(meta: ShardState) -> Head:
    found = meta.get(_HEAD_KEY)
    return Head() if found is None else msgspec.msgpack.decode(found.value, type=Head)


def _read_cuts(meta: ShardState) -> dict[int, _StoredCut]:
    items = all_items(meta, _CUTS, _CUTS[:-1] + b"0")
    return {int(one.key.removeprefix(_CUTS)): msgspec.msgpack.decode(one.value, type=_StoredCut) for one in items}


def applied_cuts(meta: ShardState) -> dict[int, AppliedCut]:
    epoch = read_site(meta).epoch
    return {number: one.cut for number, one in _read_cuts(meta).items() if one.epoch == epoch}


def check_change(change: SiteChange, head: Head, site: Site) -> None:
    """Raises Conflict."""
    if change.turn != head.turn + 1:
        raise Conflict(f"another applier or command has acted meanwhile, and the cluster {CONDITIONS[site.role]}")
    if not may_become(site.role, change.role or site.role):
        raise Conflict(f"the cluster {CONDITIONS[site.role]}, so its role cannot become {change.role}")
    if change.period and (change.role != "promoting" or change.period <= site.period):
        raise Conflict("only a promotion begins a period, which must be later than the last")
    if change.is_for_standby and (change.role or site.role) != "standby":
        raise Conflict("only a standby takes the contents of an archive")


def _site_after(change: SiteChange, site: Site) -> Site:
    archive = site.archive if change.archive is None else change.archive
    return replace(site.as_role(change.role or site.role), archive=archive, period=change.period or site.period)


def changes_policy(change: SiteChange, site: Site) -> bool:
    return _site_after(change, site) != site or bool(change.credentials or change.revoked or change.limits)


def edited(policy: Policy, change: SiteChange, numbers: Mapping[str, int], cuts: Mapping[int, AppliedCut]) -> Policy:
    """`cuts` are the applied ones. Raises KVError."""
    for number, cut in cuts.items() if change.period else ():  # a keyspace is as closed as it was on the other site
        if cut.checksum != OWN:
            policy = policy_edits.set_marks(policy, number, restoring=cut.restoring, restored_copy=cut.restored_copy)
    if (site := _site_after(change, policy.site)) != policy.site:
        policy = replace(policy, site=replace(site, locks=numbers.get(LOCK_KEYSPACE, 0)))
    gone = {*change.revoked, *(one.name for one in change.credentials)}
    policy = replace(policy, credentials={name: one for name, one in policy.credentials.items() if name not in gone})
    policy = policy_edits.add(policy, map(policy_edits.from_entry, change.credentials))
    return policy_edits.set_limits(policy, change.limits, numbers)


def record_writes(meta: ShardState, change: SiteChange, now_ms: int) -> list[Put | Delete | Cas]:
    """The writes besides those of the policy. They fail unless the head is still the one in `meta`."""
    head, old, stored = read_head(meta), read_site(meta), meta.get(_HEAD_KEY)
    site = old.as_role(change.role or old.role)
    following = (change.following or head.following) if site.role == "standby" else None
    since_ms, own = head.since_ms if site.role == old.role else now_ms, head.own if change.own is None else change.own
    new = Head(change.turn, change.id, since_ms, following, now_ms if change.following else head.reported_ms, own)
    writes: list[Put | Delete | Cas] = [
        Cas(0, _HEAD_KEY, msgspec.msgpack.encode(new), stored.mod_revision if stored else 0)
    ]
    writes += [
        Put(0, _CUTS + b"%d" % one.keyspace, msgspec.msgpack.encode(_StoredCut(site.epoch, one.cut)))
        for one in change.cuts
    ]
    writes += [Delete(0, _CUTS + b"%d" % number) for number in change.deleted]
    if site.role != old.role and site.role != "standby":
        writes += [Delete(0, _CUTS + b"%d" % number) for number in list(_read_cuts(meta))[:ENTRIES_MAX]]
    if old.role == "active" != site.role:  # it stores no more cuts, which is no reason for an alert
        writes += [Delete(0, archive_key(location)) for location in read_archives(meta)]
    return writes


def lags_seconds(head: Head, numbers: Mapping[str, int], now_ms: int) -> dict[str, float]:
    """By keyspace name. One that the applier has not reported counts from when the cluster became a standby."""
    if head.following is None:
        return {}
    times_ms = {name: head.since_ms for name in numbers if name != LOCK_KEYSPACE} | head.following.current_ms
    return {name: max(0, now_ms - time_ms) / 1_000 for name, time_ms in times_ms.items()}


def lag_limit_seconds(head: Head) -> float:
    return 0.0 if head.following is None else age_limit_seconds(head.following.interval_seconds)


def describe(meta: ShardState, numbers: Mapping[str, int], now_ms: int) -> documents.Standby:
    head, site = read_head(meta), read_site(meta)
    cuts = applied_cuts(meta)
    rows: list[documents.StandbyKeyspace] = []
    for name, lag in sorted(lags_seconds(head, numbers, now_ms).items(), key=lambda item: (-item[1], item[0])):
        number, cut = numbers.get(name), cuts.get(numbers.get(name, 0))
        state = "missing" if number is None else _state_of(cut)
        rows.append(
            {"name": name, "number": number, "state": state, "lag_seconds": lag, "cut": msgspec.to_builtins(cut)}
        )
    obstacle = _obstacle(site, head, rows, now_ms)
    return {
        "role": site.role,
        "paired": site.archive or None,
        "period": site.period,
        "since_ms": head.since_ms,
        "location": head.following.location if head.following else None,
        "problem": (head.following.problem or None) if head.following else None,
        "promotable": not obstacle,
        "obstacle": obstacle or None,
        "lag_limit_seconds": lag_limit_seconds(head),
        "keyspaces": rows,
        "epoch": site.epoch,
        "turn": head.turn,
        "next_keyspace": take_next_number(meta)[0],
        "policy_version": policy_version(meta),
        "own": list(head.own),
        "following": msgspec.to_builtins(head.following),
    }


def _obstacle(site: Site, head: Head, rows: list[documents.StandbyKeyspace], now_ms: int) -> str:
    """What keeps a planned switch from promoting the cluster, as far as its applier has seen."""
    if site.role != "standby" or head.following is None:
        return f"the cluster {CONDITIONS[site.role]}"
    following = head.following
    is_running = bool(following.applier) and not 0 < head.reported_ms < now_ms - UNREPORTED_MS  # 0.6 stores no time
    ready = ("whole", "applying") if is_running and not following.problem else ("whole",)  # a promotion awaits a cut
    if unfinished := sorted(row["name"] for row in rows if row["state"] not in ready):
        return f"these keyspaces are not at a whole cut: {', '.join(unfinished[:20])}"
    if following.problem:
        return "the applier's last round has failed"
    return "" if is_running else "no applier is running"


def _state_of(cut: AppliedCut | None) -> str:
    return "loading" if cut is None or not cut.checksum else "whole" if cut.is_whole else "applying"
