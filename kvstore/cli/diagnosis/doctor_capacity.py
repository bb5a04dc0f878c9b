"""Doctor's checks of capacity: disk space, latency, overload and key groups that cannot be split."""

from collections.abc import Iterator

from kvstore.base import documents
from kvstore.base.shards import HIDDEN_KEY
from kvstore.base.text import bytes_text
from kvstore.cli.diagnosis.evidence import (
    BAD,
    WARNING,
    Evidence,
    Finding,
    shards_named,
)
from kvstore.cli.records import typed
from kvstore.remote.shard_routes import field_bytes
from kvstore.server.api.dashboard.keyspace_load import demand, is_shedding
from kvstore.server.api.dashboard.warn_levels import WARN, is_short_of_space
from kvstore.server.recovery.findings import listing


def disk_space(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.observed.nodes.values():
        row = node.row
        left = f"has {bytes_text(row['capacity_bytes'] - row['used_bytes'])} left"
        if not row["disk_full"] and not is_short_of_space(row):
            continue
        yield Finding(
            check="disk",
            level=BAD if row["disk_full"] else WARNING,
            what=f"the disk of {node.title} {'is full: it refuses writes' if row['disk_full'] else left}",
            why=_space_text(row),
            next=[
                f"delete keys, then: kvctl defrag {node.name}",
                "free space on that disk, or add a node: kvstore serve --join ...",
                f"kvctl node drain {node.name} --wait",
            ],
        )


def _space_text(row: documents.NodeRow) -> str:
    size = row["capacity_bytes"]
    if not size:
        return f"its free space was not reported; run df on {row['name']}"
    floor = f"{bytes_text(space['floor_bytes'])} (--min-free-bytes)" if (space := row["space"]) else "--min-free-bytes"
    text = f"{bytes_text(size - row['used_bytes'])} of {bytes_text(size)} free; the node rejects writes below {floor}"
    if not row["disk_full"] or not space or (overdraft := space.get("overdraft_bytes")) is None:
        return text
    spared = "consumers, locks and the control of runs"
    if overdraft:
        return f"{text}; {spared} may use another {bytes_text(overdraft)}"
    return f"{text}; its overdraft is used up, so {spared} wait too"


def slow_nodes(evidence: Evidence) -> Iterator[Finding]:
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
        if fsync > WARN.fsync_ms and not node.row["disk_slow"]:
            yield Finding(
                check="fsync",
                level=WARNING,
                what=f"the disk of {node.name} takes {fsync:,.0f} ms to sync the log (p99)",
                why="every write waits for an fsync on a majority of replicas",
                next=[f"on {node.name}: iostat -x 1"],
            )


def overload(evidence: Evidence) -> Iterator[Finding]:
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
    if stalled := [name for name, node in observed.nodes.items() if name in holders and node.row["disk_slow"]]:
        return f"the disk of {', '.join(stalled)} is stalled"
    if unavailable := [shard for shard in shards if shard.leader is None]:
        return f"there is no leader of {shards_named(unavailable)}"
    if not any(row["cost_per_second"] for row in observed.keyspaces):
        return "none is being served"
    return ""


def key_groups(evidence: Evidence) -> Iterator[Finding]:
    for shard in evidence.led.values():
        group = shard["large_group"]
        if group is None:
            continue
        look = f"kvctl scan --prefix '{typed(name := field_bytes(group, 'name'))}' --limit 5"
        yield Finding(
            check="large_group",
            level=WARNING,
            what=f"shard {shard['id']} holds the key group {group['name']}, {bytes_text(group['bytes'])}",
            why="a key group cannot be split, so one leader handles all of its load",
            next=[
                "run `kvctl shards` with the admin role to see its name" if name == HIDDEN_KEY else look,
                "put new keys in a new group, such as {order-18}/ after {order-17}/, and delete old keys",
            ],
        )
