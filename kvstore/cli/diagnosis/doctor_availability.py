"""Doctor's checks of what is down: quorums, leaders and nodes."""

from collections.abc import Iterable, Iterator, Sequence

from kvstore.base.ids import DEFAULT_KEYSPACE_NAME, META_SHARD
from kvstore.base.text import counted, duration_text
from kvstore.base.verdict import incomplete_keyspaces, is_replacing
from kvstore.cli.diagnosis import (
    doctor_damage,
)
from kvstore.cli.diagnosis.evidence import (
    BAD,
    WARNING,
    Evidence,
    Finding,
    shards_named,
)
from kvstore.cli.diagnosis.observed import ShardSeen
from kvstore.server.api.dashboard.standing import Trouble
from kvstore.server.recovery.findings import listing


def quorums(evidence: Evidence) -> Iterator[Finding]:
    """Shards without a quorum, grouped by the down nodes that cause it."""
    observed = evidence.observed
    ask_others = (
        f"kvctl doctor --endpoints ANOTHER_NODE  # if the others run, it is {observed.endpoint} that is cut off"
    )
    stuck = without_quorum(evidence)
    lost = {one.id: one for one in stuck if 2 * len(evidence.former_voters(one)) >= len(set(one.voters))}
    if lost:
        yield _beyond_restart(evidence, list(lost.values()))
    for down, shards in _grouped(evidence, [one for one in stuck if one.id not in lost]):
        enough = shards[-1]
        former = {name for shard in shards for name in evidence.former_voters(shard)}
        startable = ", ".join(name for name in down if name not in former)
        needed = max(len(shard.voters) // 2 + 1 - len(evidence.live_voters(shard)) for shard in shards)
        yield Finding(
            check="no_quorum",
            level=BAD,
            what=f"{shards_named(shards)} can't be read or written: no quorum",
            why=f"{len(down)} of {len(enough.voters)} replicas are down, on {', '.join(down)}; a majority must be up"
            + meta_note(shards),
            next=[
                f"start {'one' if needed == 1 else needed} of {startable} again (systemctl start kvstore)",
                *([] if observed.sees_majority else [ask_others]),
                "only if those disks are permanently lost: kvctl restore --help; without a backup, kvctl recover "
                "--help",
            ],
        )


def _beyond_restart(evidence: Evidence, shards: Sequence[ShardSeen]) -> Finding:
    former = sorted({name for shard in shards for name in evidence.former_voters(shard)})
    keyspaces = sorted({shard.keyspace for shard in shards})
    return Finding(
        check="no_quorum",
        level=BAD,
        what=f"{shards_named(shards)} can't be read or written: no quorum",
        why=f"a majority needs replicas on {listing(former)} that are no longer in the cluster (keyspace "
        f"{listing(keyspaces)}); a removed node cannot return",
        next=[
            "kvctl doctor  # again in a minute, if the shard has just been created or split",
            "with a backup: kvctl keyspaces delete NAME, then kvctl restore BACKUP --only NAME",
            "from a surviving replica, which stops the whole cluster: kvctl recover --help",
        ],
    )


def without_replicas(evidence: Evidence) -> Iterator[Finding]:
    """Shards that no running node remembers, so that no other check sees them."""
    explained = {shard.keyspace for shard in without_quorum(evidence)}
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


def without_quorum(evidence: Evidence) -> list[ShardSeen]:
    return [one for one in evidence.groups if one.voters and len(evidence.live_voters(one)) <= len(one.voters) // 2]


def leaders(evidence: Evidence) -> Iterator[Finding]:
    stuck = {shard.id for shard in without_quorum(evidence)} | doctor_damage.stopped_shards(evidence).keys()
    stuck |= doctor_damage.only_copies(evidence)
    shards = [shard for shard in evidence.groups if shard.trouble == Trouble.LEADERLESS and shard.id not in stuck]
    if shards:
        yield Finding(
            check="no_leader",
            level=BAD,
            what=f"{shards_named(shards)} {'has' if len(shards) == 1 else 'have'} no leader, though a majority is up",
            why="an election takes 1 to 2 seconds; if this persists, the replicas cannot reach each other"
            + meta_note(shards),
            next=[
                f"kvctl status  # roles of shard {shards[0].id} on its nodes",
                "kvctl members  # check connectivity",
                "if it persists: docs/runbooks/no-leader.md",
            ],
        )


def cut_off(evidence: Evidence) -> Iterator[Finding]:
    """Replicas that know no leader although their group has one."""
    known = {shard.id for shard in evidence.groups if shard.trouble >= Trouble.NO_QUORUM}
    known |= doctor_damage.stopped_shards(evidence).keys()
    for name, status in sorted(evidence.statuses.items()):
        replicas = [one for one in status["shards"] if one["id"] not in known and not one["problem"]]
        lost = [one for one in replicas if one["leader"] is None and not (one["following"] or one.get("retired"))]
        if shards := [one["id"] for one in lost]:
            yield Finding(
                check="no_leader",
                level=WARNING,
                what=f"{name} knows no leader of shard {shards[0]}{_and_others(len(shards) - 1)}",
                why="an election takes 1 to 2 seconds; if this persists, the node cannot reach the other replicas",
                next=["kvctl members  # check connectivity", "if it persists: docs/runbooks/no-leader.md"],
            )


def _and_others(shards: int) -> str:
    return f", nor of {counted(shards, 'other shard')}" if shards else ""


def nodes_down(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.observed.nodes.values():
        if node.is_up and node.row["state"] != "suspect":
            continue
        if node.row["replacing"] or is_replacing(node.row["node_id"], evidence.statuses.values()):
            yield Finding(
                check="node_replacing",
                level=WARNING,
                what=f"node {node.name} ({node.place}) has lost its data directory, and is replacing itself",
                why="it runs, but serves nothing until every shard has confirmed a majority without its old replicas",
                next=[
                    f"do not remove {node.name}, and keep its files; its log says what it waits for",
                    "if it persists: docs/runbooks/lost-directory.md",
                ],
            )
            continue
        held = sum(node.name in (*shard.voters, *shard.learners) for shard in evidence.groups)
        age = node.row["state_age_ms"]
        since = f" for {duration_text(age / 1_000)}" if age is not None and node.row["state"] != "alive" else ""
        how = "is not responding" if node.text == "no answer" else f"is {node.text}"
        seconds = evidence.settings.get("dead_after_seconds")
        replaced = f"; after {duration_text(seconds)} its replicas are rebuilt elsewhere" if seconds else ""
        why = f"it holds {counted(held, 'replica')}; another node failure may make shards unavailable" + replaced
        yield Finding(
            check="node_down",
            level=WARNING if node.is_up else BAD,
            what=f"node {node.name} ({node.place}) {how}{since}",
            why=why if held or not evidence.groups else "no known shard has a replica on it any more",
            next=[
                f"on its machine: systemctl status kvstore; journalctl -u kvstore -n 50  # {node.name}",
                f"if it never comes back: kvctl node remove {node.name}",
                "to replace it: docs/runbooks/node-down.md",
            ],
        )


def late_nodes(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.observed.nodes.values():
        if node.is_up and node.row["slow"] and node.row["state"] == "alive":
            yield Finding(
                check="node_slow",
                level=WARNING,
                what=f"node {node.name} ({node.place}) is slow to answer",
                why="its statistics took more than 0.5 s; it is overloaded, distant, or has just stopped",
                next=["kvctl top  # check its load and round-trip time", f"on {node.name}: top -H; vmstat 1"],
            )


def _grouped(evidence: Evidence, shards: Iterable[ShardSeen]) -> list[tuple[tuple[str, ...], list[ShardSeen]]]:
    """Group shards by which of their voters are down."""
    groups: dict[tuple[str, ...], list[ShardSeen]] = {}
    for shard in shards:
        groups.setdefault(tuple(sorted({*shard.voters} - {*evidence.live_voters(shard)})), []).append(shard)
    return sorted(groups.items(), key=lambda item: -len(item[1]))


def meta_note(shards: Sequence[ShardSeen]) -> str:
    return f"; shard {META_SHARD} is the meta group" if any(shard.id == META_SHARD for shard in shards) else ""
