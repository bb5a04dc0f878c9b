"""`kvctl doctor`: reports problems, their impact and next steps. It changes nothing.

`diagnose` is a pure function of the gathered evidence; `kvctl top` also calls it on every status update. The exit code
is 0 if there are only remarks, and 1 if there is a problem, a check was skipped or no node answers.

Invariant: every node alert has a check (tests/cli/test_doctor_coverage), and a check that could not run is named.
Invariant: replicas are counted over `Evidence.groups`, which includes the meta group.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

import click

from kvstore.api.dashboard.keyspace_load import demand, is_shedding
from kvstore.api.dashboard.warn_levels import WARN
from kvstore.base.damage_text import unrepaired_shards
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME, META_SHARD
from kvstore.cli import failure
from kvstore.cli.cluster_status import incomplete_keyspaces, is_replacing
from kvstore.cli.diagnosis import (
    doctor_backups,
    doctor_damage,
    doctor_health,
    doctor_recent,
    doctor_refusals,
    doctor_workflows,
)
from kvstore.cli.diagnosis.check import is_only_damaged
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING, Evidence, Finding, Skipped, gather, shards_text
from kvstore.cli.diagnosis.observed import NodeSeen, ShardSeen, Trouble
from kvstore.cli.records import typed
from kvstore.cli.render import bytes_text, counted, duration_text, print_json
from kvstore.cli.shard_routes import field_bytes
from kvstore.cli.target import Target, kvctl_command
from kvstore.placement.model.observed import NodeView
from kvstore.placement.model.view import homes, meta_voters_wanted
from kvstore.recovery.findings import listing

LAG_ENTRIES = 1_000  # well above the normal lag of a busy follower
MARKS = {BAD: ("✗", "red"), WARNING: ("!", "yellow"), REMARK: ("·", "blue")}


@click.command(epilog="\b\nExamples:\n  kvctl doctor\n  kvctl doctor -o json | jq '.[] | select(.level == \"bad\")'")
@click.option("--allow-skipped", is_flag=True, help="Report skipped checks as remarks, which keep exit code 0.")
@kvctl_command
async def doctor(target: Target, allow_skipped: bool) -> None:
    """Diagnose problems and suggest next steps.

    Checks every condition that has a node alert or refuses requests: quorums, replicas, full or damaged disks, clocks,
    overload, certificates, credentials, archives and the keyspaces' limits. It also looks for paused and overdue
    workflow runs in the selected keyspace. Exits with 0 if every check ran and found no problem, or else 1.
    Remarks, such as missing protections, do not affect the exit code.
    """
    evidence = await gather(target)
    if allow_skipped:
        evidence.skipped = [replace(one, accepted=True) for one in evidence.skipped]
    findings = diagnose(evidence)
    if target.json:
        print_json([asdict(finding) for finding in findings])
    else:
        _show(evidence, findings)
    if any(finding.level != REMARK for finding in findings):
        sys.exit(failure.FAILED)


# -- checks


def diagnose(evidence: Evidence) -> list[Finding]:
    """Run all checks and return the findings, most severe first."""
    checks = (
        _quorums,
        _without_replicas,
        doctor_damage.quorums,
        _leaders,
        _cut_off,
        _nodes,
        _late,
        _disks,
        doctor_damage.unrepaired,
        doctor_damage.repaired,
        doctor_damage.scrubs,
        _inconsistent,
        _recovery,
        _replicas,
        _missing,
        _lagging,
        _apply_lag,
        doctor_health.records,
        doctor_health.clocks,
        doctor_health.store_time,
        _slow,
        _overload,
        doctor_backups.archives,
        doctor_backups.unfinished_restores,
        doctor_refusals.certificates,
        doctor_refusals.credentials,
        doctor_refusals.keyspace_limits,
        doctor_recent.counted_events,
        doctor_recent.leader_changes,
        doctor_workflows.paused_runs,
        doctor_workflows.pending_runs,
        _driver,
        _groups,
        _shared_hosts,
        _host_majorities,
        _versions,
        _security,
    )
    found = [finding for check in (*checks, _desired, _endpoints, _skipped) for finding in check(evidence)]
    return sorted(found, key=lambda finding: (BAD, WARNING, REMARK).index(finding.level))


def _quorums(evidence: Evidence) -> Iterator[Finding]:
    """Shards without a quorum, grouped by the down nodes that cause it."""
    for down, shards in _grouped(evidence, _without_quorum(evidence)):
        enough = shards[-1]
        needed = max(len(shard.voters) // 2 + 1 - len(evidence.live_voters(shard)) for shard in shards)
        yield Finding(
            check="no_quorum",
            level=BAD,
            what=f"{_named(shards)} can't be read or written: no quorum",
            why=f"{len(down)} of {len(enough.voters)} replicas are down, on {', '.join(down)}; a majority must be up"
            + _meta_note(shards),
            next=[
                f"start {'one' if needed == 1 else needed} of {', '.join(down)} again (systemctl start kvstore)",
                "only if those disks are permanently lost: kvctl restore --help; without a backup, kvctl recover "
                "--help",
            ],
        )


def _without_replicas(evidence: Evidence) -> Iterator[Finding]:
    """Shards that no running node remembers, so that no other check sees them."""
    explained = {shard.keyspace for shard in _without_quorum(evidence)}
    if names := [name for name in incomplete_keyspaces(evidence.statuses.values()) if name not in explained]:
        yield Finding(
            check="no_replica",
            level=BAD,
            what=f"some keys of keyspace {listing(names)} have no replica on any running node",
            why="unless the keyspace is just being created, a shard has replicas only on stopped or removed nodes",
            next=[
                "kvctl members  # start the nodes that are down",
                "only if those disks are permanently lost: delete the keyspace, and kvctl restore BACKUP --only NAME",
                *(
                    ["default cannot be deleted: restore it --as another name, or into a new cluster"]
                    if DEFAULT_KEYSPACE_NAME in names
                    else []
                ),
            ],
        )


def _without_quorum(evidence: Evidence) -> list[ShardSeen]:
    return [one for one in evidence.groups if one.voters and len(evidence.live_voters(one)) <= len(one.voters) // 2]


def _leaders(evidence: Evidence) -> Iterator[Finding]:
    stuck = {shard.id for shard in _without_quorum(evidence)} | doctor_damage.stopped_shards(evidence).keys()
    stuck |= doctor_damage.only_copies(evidence)
    shards = [shard for shard in evidence.groups if shard.trouble == Trouble.LEADERLESS and shard.id not in stuck]
    if shards:
        yield Finding(
            check="no_leader",
            level=BAD,
            what=f"{_named(shards)} {'has' if len(shards) == 1 else 'have'} no leader, though a majority is up",
            why="an election takes 1 to 2 seconds; if this persists, the replicas cannot reach each other"
            + _meta_note(shards),
            next=[
                f"kvctl status  # roles of shard {shards[0].id} on its nodes",
                "kvctl members  # check connectivity",
                "if it persists: KvstoreNoLeader in docs/alerts.md",
            ],
        )


def _cut_off(evidence: Evidence) -> Iterator[Finding]:
    """Replicas that know no leader although their group has one."""
    known = {shard.id for shard in evidence.groups if shard.trouble >= Trouble.NO_QUORUM}
    known |= doctor_damage.stopped_shards(evidence).keys()
    for name, status in sorted(evidence.statuses.items()):
        replicas = [one for one in status.get("shards", ()) if one["id"] not in known and not one.get("problem")]
        if shards := [one["id"] for one in replicas if one.get("leader", "") is None]:
            yield Finding(
                check="no_leader",
                level=WARNING,
                what=f"{name} knows no leader of shard {shards[0]}{_and_others(len(shards) - 1)}",
                why="an election takes 1 to 2 seconds; if this persists, the node cannot reach the other replicas",
                next=["kvctl members  # check connectivity", "if it persists: KvstoreNoLeader in docs/alerts.md"],
            )


def _and_others(shards: int) -> str:
    return f", nor of {counted(shards, 'other shard')}" if shards else ""


def _nodes(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.observed.nodes.values():
        if node.is_up and node.row["state"] != "suspect":
            continue
        if node.row.get("replacing") or is_replacing(node.row, evidence.statuses.values()):
            yield Finding(
                check="node_replacing",
                level=WARNING,
                what=f"node {node.name} ({node.place}) has lost its data directory, and is replacing itself",
                why="it runs, but serves nothing until every shard has confirmed a majority without its old replicas",
                next=[
                    f"do not remove {node.name}, and keep its files; its log says what it waits for",
                    "if it persists: A lost data directory in docs/operations.md",
                ],
            )
            continue
        held = sum(node.name in (*shard.voters, *shard.learners) for shard in evidence.groups)
        age = node.row["state_age_ms"]
        since = f" for {duration_text(age / 1_000)}" if age is not None and node.row["state"] != "alive" else ""
        how = "is not responding" if node.text == "no answer" else f"is {node.text}"
        seconds = evidence.settings.get("dead_after_seconds")
        replaced = f"; after {duration_text(seconds)} its replicas are rebuilt elsewhere" if seconds else ""
        yield Finding(
            check="node_down",
            level=WARNING if node.is_up else BAD,
            what=f"node {node.name} ({node.place}) {how}{since}",
            why=f"it holds {counted(held, 'replica')}; another node failure may make shards unavailable" + replaced,
            next=[
                f"on its machine: systemctl status kvstore; journalctl -u kvstore -n 50  # {node.name}",
                f"if it never comes back: kvctl node remove {node.name}",
            ],
        )


def _late(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.observed.nodes.values():
        if node.is_up and node.row.get("slow") and node.row["state"] == "alive":  # not reported before version 0.4
            yield Finding(
                check="node_slow",
                level=WARNING,
                what=f"node {node.name} ({node.place}) is slow to answer",
                why="its statistics took more than 0.5 s; it is overloaded, distant, or has just stopped",
                next=["kvctl top  # check its load and round-trip time", f"on {node.name}: top -H; vmstat 1"],
            )


def _disks(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.observed.nodes.values():
        row = node.row
        used = row["used_bytes"] / row["capacity_bytes"] if row["capacity_bytes"] else 0.0
        if not row["disk_full"] and used <= WARN.disk_used:
            continue
        free = bytes_text(row["capacity_bytes"] - row["used_bytes"])
        yield Finding(
            check="disk",
            level=BAD if row["disk_full"] else WARNING,
            what=f"the disk of {node.title} is {'full: it refuses writes' if row['disk_full'] else f'{used:.0%} full'}",
            why=f"{free} of {bytes_text(row['capacity_bytes'])} free; the node rejects writes below 5% (or 1 GiB)",
            next=[
                f"delete keys, then: kvctl defrag {node.name}",
                "free space on that disk, or add a node: kvstore serve --join ...",
                f"kvctl node drain {node.name} --wait",
            ],
        )


def _inconsistent(evidence: Evidence) -> Iterator[Finding]:
    """The latest unresolved consistency report of each shard. Nodes older than 0.3 have none."""
    reports = [report for status in evidence.statuses.values() for report in status.get("inconsistent_shards", ())]
    latest = {report["shard"]: report for report in sorted(reports, key=lambda report: report["index"])}
    for shard, report in sorted(latest.items()):
        if rebuilt := [replica["node"] for replica in report["replicas"] if replica["rebuild"]]:
            why = (
                f"the data on {', '.join(rebuilt)} differed from the majority's; no check has passed since the rebuild"
            )
        elif is_only_damaged(report):
            why = "some have damaged records, which no read returns; they are rebuilt once an intact replica leads"
        elif report["majority_hash"] is None:
            why = "no majority of voters has the same data, so nothing is rebuilt; reads may return wrong results"
        else:
            why = "the shard changed during the check; the next check rebuilds the minority"
        yield Finding(
            check="inconsistent",
            level=BAD,
            what=f"the replicas of shard {shard} were inconsistent at index {report['index']}",
            why=why,
            next=[f"kvctl check {shard}", "if it persists: KvstoreReplicasInconsistent in docs/alerts.md"],
        )


def _recovery(evidence: Evidence) -> Iterator[Finding]:
    """Every survivor of a recovery has the same report."""
    copies: dict[str, dict[str, Mapping[str, Any]]] = {}
    for name, status in sorted(evidence.statuses.items()):
        for report in status.get("recovery_reports", ()):
            copies.setdefault(report["file"], {})[name] = report
    for file, reports in copies.items():
        report = max(reports.values(), key=lambda one: one["unrepaired"])
        what = f"a recovery left {counted(report['unrepaired'], 'finding')} to check ({', '.join(report['kinds'])})"
        where = f" in shard {listing(report['shards'])}" if report["shards"] else ""
        yield Finding(
            check="recovery",
            level=WARNING,
            what=what + where if report["unrepaired"] else "the report of a recovery cannot be read",
            why="shards lost different writes, so data or access rights may be inconsistent",
            next=[
                f"on {next(iter(reports))}: kvctl recover report DATA_DIRECTORY",
                f"when all is checked, delete {file} from the data directory of {', '.join(reports)}",
            ],
        )


def _replicas(evidence: Evidence) -> Iterator[Finding]:
    for name in evidence.observed.nodes:
        explained = unrepaired_shards(evidence.disk_of(name))
        for replica in _replicas_of(evidence, name):
            if replica["id"] in explained:
                continue
            if replica.get("problem"):
                yield Finding(
                    check="replica_failed",
                    level=BAD,
                    what=f"the replica of shard {replica['id']} on {name} has stopped: {replica['problem']}",
                    why="the other replicas keep serving; a failure to apply an entry recurs on every restart",
                    next=[
                        f"kvctl replicas remove {replica['id']} {name}  # a replacement is created",
                        "report the error in the node's log as a bug",
                    ],
                )
            elif replica.get("damaged"):
                yield Finding(
                    check="replica_damaged",
                    level=WARNING,
                    what=f"the replica of shard {replica['id']} on {name} lost a part of its log",
                    why="it cannot vote until it has caught up from the leader, which is automatic; check the disk",
                    next=[f"on {name}: dmesg | grep -i error; smartctl -a /dev/...", "kvctl doctor"],
                )


def _replicas_of(evidence: Evidence, name: str) -> Iterable[Mapping[str, Any]]:
    """The node's own replica list; without its status, only the failed and corrupt replicas."""
    if name in evidence.statuses:
        reported: Sequence[Mapping[str, Any]] = evidence.statuses[name].get("shards", ())
        return reported
    row = evidence.observed.nodes[name].row
    failed = [{"id": shard, "problem": "see the node's log"} for shard in row["failed"]]
    return [*failed, *({"id": shard, "damaged": True} for shard in row["damaged"])]


def _missing(evidence: Evidence) -> Iterator[Finding]:
    """Shards that have a quorum but fewer live replicas than the replication factor."""
    observed, settings = evidence.observed, evidence.settings
    nodes = [
        NodeView(id=name, name=name, host=node.row["labels"].get("host", ""), draining=node.row["draining"])
        for name, node in observed.nodes.items()
    ]
    members = homes(nodes)
    stuck = {shard.id for shard in _without_quorum(evidence)}
    short = []
    for shard in evidence.groups:
        if shard.id == META_SHARD:
            wanted = meta_voters_wanted(nodes)
        else:
            wanted = min(members, _factor(settings, shard.keyspace)) if settings else len(shard.voters)
        up = len(evidence.live_voters(shard))
        if shard.voters and up < wanted and shard.id not in stuck:
            short.append((up - wanted, shard.id, f"{up} of {wanted}", shard))
    if short:
        _, worst, text, _ = min(short, key=lambda one: one[:2])
        named, have = _named([one[-1] for one in short]), "has" if len(short) == 1 else "have"
        yield Finding(
            check="under_replicated",
            level=WARNING,
            what=f"{named} {have} too few live replicas",
            why=f"shard {worst} has {text} replicas on live nodes; the rest are rebuilt if other nodes are available"
            + _meta_note([one[-1] for one in short]),
            next=["kvctl operators  # check for repairs in progress", "kvctl members"],
        )
    if "replication_factor" not in settings:
        return
    factor = int(settings["replication_factor"])
    if members < factor:
        yield Finding(
            check="few_nodes",
            level=REMARK,
            what=f"{members} node{'s' if members > 1 else ''} can't hold {factor} replicas of a shard",
            why="with fewer than 3 nodes, one node failure makes every shard unavailable"
            if members < 3
            else "shards have fewer replicas than the replication factor",
            next=["kvstore serve --name ... --data ... --join HOST:PORT  # on another machine"],
        )


def _factor(settings: Mapping[str, Any], keyspace: str) -> int:
    return int(settings.get(f"replication_factor/{keyspace}", settings["replication_factor"]))


def _lagging(evidence: Evidence) -> Iterator[Finding]:
    """Live followers that lag, grouped by node because the usual cause is its disk or network."""
    behind: dict[str, list[tuple[int, int]]] = {}
    for shard in evidence.led.values():
        matches = [one["match"] for one in shard["replicas"] if one.get("match") is not None]
        for one in shard["replicas"]:
            lag = max(matches, default=0) - (one.get("match") or 0)
            if one.get("match") is not None and lag > LAG_ENTRIES and evidence.observed.is_up(one["node"]):
                behind.setdefault(one["node"], []).append((lag, shard["id"]))
    for name, lags in behind.items():
        lag, worst = max(lags)
        most = f"{lag:,} entries of shard {worst}"
        yield Finding(
            check="lagging",
            level=WARNING,
            what=f"{name} lags by {most}"
            + (f", and on {counted(len(lags) - 1, 'other shard')}" if len(lags) > 1 else ""),
            why="if another replica fails, writes may stall until this one catches up",
            next=["kvctl top  # check the node's fsync and round-trip times", "kvctl shards"],
        )


def _apply_lag(evidence: Evidence) -> Iterator[Finding]:
    for name, status in sorted(evidence.statuses.items()):
        running = [one for one in status.get("shards", ()) if one.get("applied") and not one.get("problem")]
        lags = [(one["commit"] - one["applied"], one["id"]) for one in running]
        lag, shard = max(lags, default=(0, 0))
        if lag > LAG_ENTRIES:
            yield Finding(
                check="apply_lag",
                level=WARNING,
                what=f"{name} has not applied {lag:,} committed entries of shard {shard}",
                why="its stale reads lag, and it must catch up before it can serve as leader",
                next=["KvstoreApplyLag in docs/alerts.md"],
            )


def _slow(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.observed.nodes.values():
        stall, fsync = node.row["stall_p99_ms"] or 0.0, node.row["fsync_p99_ms"] or 0.0
        if stall > WARN.stall_ms:
            yield Finding(
                check="stall",
                level=WARNING,
                what=f"the event loop of {node.name} stalls for {stall:,.0f} ms",
                why="stalls delay all requests and heartbeats on the node; the usual cause is too little CPU",
                next=[f"on {node.name}: top -H; vmstat 1"],
            )
        if fsync > WARN.fsync_ms and not node.row.get("disk_slow"):
            yield Finding(
                check="fsync",
                level=WARNING,
                what=f"the disk of {node.name} takes {fsync:,.0f} ms to sync the log (p99)",
                why="every write waits for an fsync on a majority of replicas",
                next=[f"on {node.name}: iostat -x 1"],
            )


def _overload(evidence: Evidence) -> Iterator[Finding]:
    """The keyspace whose work is refused need not be the cause, and none is where the cluster cannot do the work."""
    rows = evidence.observed.keyspaces
    obstacles = {row["name"]: _obstacle(evidence, row["name"]) for row in rows if is_shedding(row)}
    for obstacle in sorted(set(obstacles.values()) - {""}):
        names = [name for name in obstacles if obstacles[name] == obstacle]
        yield Finding(
            check="overloaded",
            level=WARNING,
            what=f"work is being shed while {obstacle}",
            why=f"callers in keyspace {listing(names)} must wait and retry; a rate limit would not help",
            next=["kvctl top  # the nodes' states", "on the shards' leaders: iostat -x 1; dmesg | tail"],
        )
    if shedding := [row for row in rows if obstacles.get(row["name"]) == ""]:
        name, share = rows[0]["name"], demand(rows[0]) / sum(map(demand, rows))
        refused = ", ".join(f"{row['shed_per_second']:,.0f} in {row['name']}" for row in shedding)
        yield Finding(
            check="overloaded",
            level=WARNING,
            what=f"work is being shed; the heaviest keyspace is {name}, with {share:.0%} of the demand",
            why=f"callers must wait and retry; cost refused per second: {refused}",
            next=[
                "kvctl top  # cost and shed work by keyspace",
                f"kvctl keyspaces set {name} --rate-limit N  # or add nodes",
            ],
        )


def _obstacle(evidence: Evidence, keyspace: str) -> str:
    """What keeps the keyspace's shards from working, whatever their load. Empty if nothing does."""
    observed = evidence.observed
    shards = [shard for shard in observed.shards if shard.keyspace == keyspace]
    holders = {name for shard in shards for name in shard.voters}
    if stalled := [name for name, node in observed.nodes.items() if name in holders and node.row.get("disk_slow")]:
        return f"the disk of {', '.join(stalled)} is stalled"
    if unavailable := [shard for shard in shards if shard.leader is None]:
        return f"there is no leader of {_named(unavailable)}"
    if not any(row.get("cost_per_second") for row in observed.keyspaces):
        return "none is being served"
    return ""


def _driver(evidence: Evidence) -> Iterator[Finding]:
    beat = evidence.observed.beat
    if not beat["driver"]:
        late = beat["driver_error"] == "timed out"
        yield Finding(
            check="no_placement_driver",
            level=WARNING,
            what="the placement driver is slow to answer" if late else "there is no placement driver",
            why=f"repairs, rebalancing and splits {'may be' if late else 'are'} paused ({beat['driver_error']})",
            next=["kvctl members  # the meta group needs a majority of its nodes", "kvctl doctor"],
        )
    failed = [one for one in beat["operators"] if one["state"] not in ("running", "done", "cancelled")]
    if failed:
        last = failed[0]
        yield Finding(
            check="operators_failed",
            level=REMARK,
            what=f"{len(failed)} of the last {len(beat['operators'])} operators did not complete",
            why=f"most recent: {last['kind']} of shard {last['shard']}: {last['error'] or last['state']}",
            next=["kvctl operators"],
        )


def _groups(evidence: Evidence) -> Iterator[Finding]:
    for shard in evidence.led.values():
        group = shard.get("large_group")
        if group is None:
            continue
        yield Finding(
            check="large_group",
            level=WARNING,
            what=f"shard {shard['id']} holds the key group {group['name']}, {bytes_text(group['bytes'])}",
            why="a key group cannot be split, so one leader handles all of its load",
            next=[
                f"kvctl scan --prefix '{typed(field_bytes(group, 'name'))}' --limit 5",
                "put new keys in a new group, such as {order-18}/ after {order-17}/, and delete old keys",
            ],
        )


def _shared_hosts(evidence: Evidence) -> Iterator[Finding]:
    """Nodes that share an address although their labels do not say so. A cluster on one machine has no alternative."""
    machines: dict[str, list[NodeSeen]] = {}
    for node in evidence.observed.nodes.values():
        if node.is_up and node.row["address"]:
            machines.setdefault(node.row["address"].rpartition(":")[0], []).append(node)
    if len(machines) < 2:
        return
    for machine, nodes in machines.items():
        if len({node.row["labels"].get("host") or (node.name,) for node in nodes}) > 1:
            yield Finding(
                check="shared_host",
                level=REMARK,
                what=f"{', '.join(node.name for node in nodes)} run on {machine} without a common host label",
                why="a majority of a shard's replicas may be placed on that machine, and fail together",
                next=["restart them one at a time with the same --labels host=NAME"],
            )


def _host_majorities(evidence: Evidence) -> Iterator[Finding]:
    """Shards with several voters on one host, and no majority without them. Fewer than three hosts leave no choice."""
    hosts = {node.name: node.row["labels"].get("host") or node.name for node in evidence.observed.nodes.values()}
    exposed: dict[str, list[ShardSeen]] = {}
    for shard in evidence.groups:
        for host, voters in Counter(hosts.get(name, name) for name in dict.fromkeys(shard.voters)).items():
            if voters > 1 and 2 * voters >= len(shard.voters):
                exposed.setdefault(host, []).append(shard)
    count = len(set(hosts.values()))
    for host, shards in sorted(exposed.items()):
        avoidable = any(count * ((len(shard.voters) - 1) // 2) >= len(shard.voters) for shard in shards)
        yield Finding(
            check="host_majority",
            level=WARNING if avoidable else REMARK,
            what=f"{_named(shards)} would have no majority without host {host}",
            why="placement moves the replicas apart once another host is up, has room and is not being drained"
            if avoidable
            else f"{counted(count, 'host')} cannot keep these replicas apart",
            next=["kvctl operators", "kvctl members"] if avoidable else ["kvstore serve --join ...  # on another host"],
        )


def _versions(evidence: Evidence) -> Iterator[Finding]:
    versions: dict[str, list[str]] = {}
    for node in evidence.observed.nodes.values():
        if node.is_up and node.row["version"]:
            versions.setdefault(node.row["version"], []).append(node.name)
    if len(versions) > 1:
        what = "; ".join(f"{version} on {', '.join(names)}" for version, names in sorted(versions.items()))
        yield Finding(
            check="versions",
            level=WARNING,
            what=f"versions are mixed: {what}",
            why="this is expected only during a rolling upgrade",
            next=["upgrade the remaining nodes one at a time; kvctl members shows their versions"],
        )


def _security(evidence: Evidence) -> Iterator[Finding]:
    """Remarks only, so that a cluster on a trusted network keeps exit code 0. Nodes older than 0.3 report nothing."""
    nodes: dict[str, list[str]] = {}
    for name, status in sorted(evidence.statuses.items()):
        for warning in status.get("security", {}).get("warnings", ()):
            nodes.setdefault(warning, []).append(name)
    for warning, names in nodes.items():
        what, _, why = warning.partition(": ")
        yield Finding(
            check="security",
            level=REMARK,
            what=f"{', '.join(names)}: {what}",
            why=why,
            next=["turn it on without downtime: docs/security.md"],
        )


def _desired(evidence: Evidence) -> Iterator[Finding]:
    draining = [node.name for node in evidence.observed.nodes.values() if node.row["draining"]]
    for name in draining:
        yield Finding(
            check="draining",
            level=REMARK,
            what=f"{name} is being drained",
            why="it receives no new replicas, and its existing ones are moved to other nodes",
            next=[f"kvctl node drain {name} --wait", f"kvctl node undrain {name}"],
        )
    if evidence.settings.get("rebalance") is False:
        yield Finding(
            check="rebalance_off",
            level=REMARK,
            what="rebalancing is disabled",
            why="replicas move only for repairs and drains",
            next=["kvctl settings set rebalance=default"],
        )


def _endpoints(evidence: Evidence) -> Iterator[Finding]:
    known = {node.row["address"] for node in evidence.observed.nodes.values()}
    strange = [url for url in evidence.silent if url.partition("://")[2] not in known]
    if strange:
        yield Finding(
            check="endpoints",
            level=REMARK,
            what=f"no response from {', '.join(strange)}, and no member has that address",
            why="an unreachable endpoint slows down every command",
            next=["set KVCTL_ENDPOINTS to addresses listed by kvctl members"],
        )


def _skipped(evidence: Evidence) -> Iterator[Finding]:
    """One finding for each cause. It is a warning, so that no script takes it for a check that passed."""
    nodes: dict[Skipped, list[str]] = {}
    for one in evidence.skipped:
        nodes.setdefault(replace(one, node=""), []).extend([one.node] if one.node else ())
    for cause, names in sorted(nodes.items(), key=lambda item: (item[0].checks, item[0].why)):
        where = f" on {', '.join(sorted(names))}" if names else ""
        yield Finding(
            check="skipped",
            level=REMARK if cause.accepted else WARNING,
            what=f"not checked{where}: {', '.join(cause.checks)}",
            why=cause.why,
            next=[cause.remedy],
        )


def _grouped(evidence: Evidence, shards: Iterable[ShardSeen]) -> list[tuple[tuple[str, ...], list[ShardSeen]]]:
    """Group shards by which of their voters are down."""
    groups: dict[tuple[str, ...], list[ShardSeen]] = {}
    for shard in shards:
        groups.setdefault(tuple(sorted({*shard.voters} - {*evidence.live_voters(shard)})), []).append(shard)
    return sorted(groups.items(), key=lambda item: -len(item[1]))


def _meta_note(shards: Sequence[ShardSeen]) -> str:
    return f"; shard {META_SHARD} is the meta group" if any(shard.id == META_SHARD for shard in shards) else ""


def _named(shards: Sequence[ShardSeen]) -> str:
    return shards_text([shard.id for shard in shards])


# -- output


def _show(evidence: Evidence, findings: Sequence[Finding]) -> None:
    observed = evidence.observed
    alive = sum(node.is_up for node in observed.nodes.values())
    shards = counted(len(evidence.groups), "shard")
    click.echo(f"{alive} of {len(observed.nodes)} nodes alive, {shards}, seen from {observed.endpoint}")
    for finding in findings:
        mark, colour = MARKS[finding.level]
        click.echo()
        click.echo(f"{click.style(mark, fg=colour, bold=True)} {click.style(finding.what, bold=finding.level == BAD)}")
        click.echo(f"  {finding.why}")
        for step in finding.next:
            click.echo(click.style("  → ", fg="cyan") + step)
    click.echo()
    click.echo(summary(findings))


def summary(findings: Sequence[Finding]) -> str:
    """Says that no problem was found only if every check ran."""
    wrong = sum(finding.level != REMARK and finding.check != "skipped" for finding in findings)
    if any(finding.check == "skipped" for finding in findings):
        return f"{wrong} found, but some checks were skipped" if wrong else "incomplete: some checks were skipped"
    if wrong:
        return f"{wrong} found"
    remarks = ", apart from the remarks" if findings else ""
    return f"{click.style('no problems found', fg='green')}{remarks}; to compare the replicas' data, run kvctl check"
