"""The checks of `kvctl doctor` on damaged disks and the scrub (server/admin/monitoring/disk_report).

Invariant: no advice removes a replica or a directory while damage is unrepaired, because it may be the best copy.
Invariant: a finding's detail may quote a key, so it is printed without control characters.
"""

import shlex
from collections import Counter
from collections.abc import Iterator, Sequence

from kvstore.base import documents
from kvstore.base.damage import NO_SHARD, STATE_FILE, Repair
from kvstore.base.damage_text import is_current, place_text, repair_text, unrepaired_shards
from kvstore.base.ids import META_SHARD
from kvstore.base.text import duration_text, visible
from kvstore.base.verdict import NAMED_MAX, shards_text
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING, Evidence, Finding

_HEAL_KEY = "kvctl put KEY VALUE  # or kvctl delete KEY: either heals a damaged key"
_CUT_LOG = "kvctl recover --help  # if the shard has stopped: it keeps the writes before the damaged entry"


def _disks(evidence: Evidence) -> dict[str, documents.Disk | documents.DiskSummary]:
    return {name: disk for name in sorted(evidence.observed.nodes) if (disk := evidence.disk_of(name))}


def unrepaired(evidence: Evidence) -> Iterator[Finding]:
    """One finding for each node, file and state of repair."""
    everywhere = _damaged_everywhere(evidence)
    for name, disk in _disks(evidence).items():
        for found in _grouped([one for one in disk["findings"] if not one["repaired_ms"]]):
            first = found[0]
            if first["repair"] == Repair.NO_COPY:
                steps = _restore_steps(evidence, found, f"keep the data directory of {name}: it is the only copy", name)
                steps.insert(3, _HEAL_KEY if first["file"] == STATE_FILE else _CUT_LOG)
                steps += _stopped(evidence, name, {one["shard"] for one in found})
            elif hopeless := [one for one in found if one["shard"] in everywhere]:
                shards = shards_text([one["shard"] for one in hopeless])
                keep = f"keep every data directory: all replicas of {shards} are damaged, so none can be rebuilt"
                steps = _restore_steps(evidence, hopeless, keep, name)
            else:
                steps = _wait_steps(name)
            yield Finding(
                check="damage",
                level=BAD,
                what=f"the disk of {name} is damaged: {_place(found)}: {_repair(first)}",
                why=f"found {_ago(evidence, first['found_ms'])}{_detail(first)}",
                next=[*steps, "docs/runbooks/unrepaired-damage.md"],
            )


def only_copies(evidence: Evidence) -> set[int]:
    """The shards whose only replica is damaged."""
    findings = [one for disk in _disks(evidence).values() for one in disk["findings"]]
    return {one["shard"] for one in findings if one["repair"] == Repair.NO_COPY}


def _damaged_everywhere(evidence: Evidence) -> set[int]:
    waiting = {
        (name, one["shard"])
        for name, disk in _disks(evidence).items()
        for one in disk["findings"]
        if one["repair"] == Repair.WAITING and one["file"] == STATE_FILE
    }
    shards = [shard for shard in evidence.groups if shard.voters]
    return {shard.id for shard in shards if all((name, shard.id) in waiting for name in shard.voters)}


def _stopped(evidence: Evidence, name: str, shards: set[int]) -> list[str]:
    """The reason may name the flag that lets the shard continue."""
    replicas = evidence.statuses[name]["shards"] if name in evidence.statuses else []
    stopped = [one for one in replicas if one["id"] in shards and one["problem"]]
    return [f"shard {one['id']} has stopped: {visible(str(one['problem']))}" for one in stopped[:NAMED_MAX]]


def _wait_steps(name: str) -> list[str]:
    return [
        "kvctl doctor  # the repair is automatic once an intact replica leads, and the other nodes are up",
        f"on {name}: dmesg | grep -i error; smartctl -a /dev/...",
    ]


def _restore_steps(evidence: Evidence, found: Sequence[documents.Damage], keep: str, name: str) -> list[str]:
    damaged = {one["shard"] for one in found}
    keyspaces = sorted({shard.keyspace for shard in evidence.observed.shards if shard.id in damaged})
    steps = [
        keep,
        "kvctl backup NEW  # if it succeeds, no current key is damaged, and restoring it loses nothing",
        f"if the disk could not be read for a while, restart {name}: it then reads the lost records again",
        "kvctl restore BACKUP  # a backup or an archive, into a new cluster on a good disk",
    ]
    if META_SHARD not in damaged:
        steps += [
            f"kvctl restore BACKUP --only {shlex.quote(keyspace)} --as NEW_NAME  # or beside it, in this cluster"
            for keyspace in keyspaces[:NAMED_MAX]
        ]
    return steps


def repaired(evidence: Evidence) -> Iterator[Finding]:
    """One finding for each node."""
    now_ms = evidence.observed.beat["at_ms"]
    for name, disk in _disks(evidence).items():
        recent = [one for one in disk["findings"] if one["repaired_ms"] and is_current(one["repaired_ms"], now_ms)]
        if not recent:
            continue
        last = max(recent, key=lambda one: one["repaired_ms"])
        repairs = "; ".join(f"{_place(found)}: {_repair(found[0])}" for found in _grouped(recent))
        yield Finding(
            check="damage_repaired",
            level=WARNING,
            what=f"damage on the disk of {name} was repaired: {repairs}",
            why=f"the disk may be failing, so replace it; last repaired {_ago(evidence, last['repaired_ms'])}"
            + _detail(last),
            next=[
                f"on {name}: dmesg | grep -i error; smartctl -a /dev/...",
                "to replace the disk: docs/runbooks/failing-disk.md",
            ],
        )


def stopped_shards(evidence: Evidence) -> dict[int, tuple[tuple[str, ...], tuple[str, ...]]]:
    """The shards that damage has left without a majority, each with its damaged voters and those that are down.

    A sole voter's damage is reported by `unrepaired` alone. While a replica leads, only those count that no longer
    follow it.
    """
    observed = evidence.observed
    damaged = {name: set(unrepaired_shards(evidence.disk_of(name))) for name in observed.nodes}
    voters = {shard.id: shard.voters for shard in evidence.groups}
    led, failed = set(), set()
    for name, status in evidence.statuses.items():
        has_witness = any(replica["witness"] for replica in status["shards"])
        for replica in status["shards"]:
            if replica["damaged"]:  # it lost part of its log, and does not vote
                damaged.setdefault(name, set()).add(replica["id"])
            if replica["applied"] == 0 and has_witness:  # the other half of a split that the witness did not apply
                damaged.setdefault(name, set()).add(replica["id"])
                failed.add((name, replica["id"]))
            elif replica["problem"] and not replica["witness"]:
                failed.add((name, replica["id"]))
            elif replica["role"] == "leader":
                led.add(replica["id"])
    stopped = {}
    for shard in sorted(set().union(*damaged.values())):
        names = sorted(voters.get(shard, ()))
        bad = tuple(name for name in names if shard in damaged.get(name, ()))
        if shard in led:
            bad = tuple(name for name in bad if (name, shard) in failed)
        down = tuple(name for name in names if name not in bad and not observed.is_up(name))
        if bad and len(names) > 1 and len(names) - len(bad) - len(down) <= len(names) // 2:
            stopped[shard] = bad, down
    return stopped


def quorums(evidence: Evidence) -> Iterator[Finding]:
    shards: dict[tuple[tuple[str, ...], tuple[str, ...]], list[int]] = {}
    for shard, nodes in stopped_shards(evidence).items():
        shards.setdefault(nodes, []).append(shard)
    for (bad, down), stopped in shards.items():
        start = [f"first start {', '.join(down)} again (systemctl start kvstore)"] if down else []
        yield Finding(
            check="damaged_quorum",
            level=BAD,
            what=f"{shards_text(stopped)} can't be read or written: damaged on {', '.join(bad)}"
            + (f", and down on {', '.join(down)}" if down else ""),
            why="the intact replicas are no majority and may lack acknowledged writes, so nothing is rebuilt from them",
            next=[
                *start,
                f"if it persists, restart {', '.join(bad)}: a replica whose log is intact then votes again",
                "keep every data directory, and do not remove these replicas or their nodes",
                "as a last resort: restore a backup, or kvctl recover --help; see docs/runbooks/lost-majority.md",
            ],
        )


def scrubs(evidence: Evidence) -> Iterator[Finding]:
    states = {name: disk["scrub"] for name, disk in _disks(evidence).items()}
    for name, scrub in states.items():
        if 0 < scrub["age_limit_seconds"] < scrub["age_seconds"]:
            age = duration_text(scrub["age_seconds"])
            since = f"its last full pass ended {age} ago" if scrub["finished_ms"] else f"no pass has ended in {age}"
            yield Finding(
                check="scrub_overdue",
                level=WARNING,
                what=f"the scrub of {name} is overdue: {since}",
                why="damage to data that nobody reads stays unnoticed, and a second replica may be damaged meanwhile",
                next=["docs/runbooks/overdue-scrub.md"],
            )
    if off := [name for name, scrub in states.items() if not scrub["interval_seconds"]]:
        yield Finding(
            check="scrub_off",
            level=REMARK,
            what=f"the scrub is turned off on {', '.join(off)}",
            why="damage is found only when the data is read or its replicas are compared",
            next=["restart one node at a time without --scrub-seconds 0"],
        )
    if exposed := [name for name, scrub in states.items() if not scrub["protected"]]:
        yield Finding(
            check="unprotected",
            level=REMARK,
            what=f"the files of {', '.join(exposed)} are not fully protected yet",
            why="a record that an earlier release wrote can still go missing unnoticed; protection is added in the "
            "background",
            next=["finish the upgrade of all nodes, then wait: docs/upgrades.md"],
        )


def _grouped(findings: Sequence[documents.Damage]) -> list[list[documents.Damage]]:
    groups: dict[tuple[str, str], list[documents.Damage]] = {}
    for one in findings:
        groups.setdefault((one["file"], one["repair"]), []).append(one)
    return list(groups.values())


def _place(found: Sequence[documents.Damage]) -> str:
    shards = sorted({one["shard"] for one in found} - {NO_SHARD})
    place = place_text(found[0]["file"], NO_SHARD) + (f", {shards_text(shards)}" if shards else "")
    times = max(Counter(one["shard"] for one in found).values())
    return f"{place}, {times} times" if times > 1 else place


def _repair(damage: documents.Damage) -> str:
    return f"{repair_text(damage['repair'])} ({damage['repair']})"


def _ago(evidence: Evidence, at_ms: int) -> str:
    return f"{duration_text(max(0, evidence.observed.beat['at_ms'] - at_ms) / 1_000)} ago"


def _detail(damage: documents.Damage) -> str:
    """Empty unless the caller has the admin role."""
    text = visible(str(damage.get("detail", "")))
    return f": {text}" if text else ""
