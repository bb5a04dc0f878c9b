"""`kvctl explain KEY`: the key's shard and replicas, and a latency breakdown.

Read latency is measured here. Write latency comes from the leader's metrics, so nothing is written.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

import click

from kvstore.base import documents
from kvstore.base.errors import Forbidden, NotFound
from kvstore.base.keyspace_patterns import matches
from kvstore.base.text import bytes_text
from kvstore.cli import records
from kvstore.cli.diagnosis.observed import Observed, ShardSeen, look
from kvstore.cli.keys.data import BYTES_HELP, KEY
from kvstore.cli.reach import Reached, direct_url
from kvstore.cli.render import note, print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import NotReached, Rest
from kvstore.remote.shard_routes import field_bytes
from kvstore.server.api.dashboard.snapshot import quantile_ms
from kvstore.server.api.dashboard.standing import TROUBLES

ROUNDS = 7  # samples per measurement; the median is reported
_BUCKET = re.compile(r'^(kvstore_\w+)_bucket\{le="([^"]+)"\} (\S+)$', re.MULTILINE)
HISTOGRAMS = ("kvstore_raft_commit_seconds", "kvstore_log_fsync_seconds", "kvstore_apply_seconds")


@dataclass(slots=True)
class Explained:
    """Times in milliseconds; None: not known."""

    key: bytes
    shard: ShardSeen
    observed: Observed
    is_there: bool | None = None
    timings: dict[str, float | None] = field(default_factory=dict)  # by HISTOGRAMS and what was measured


@click.command(
    short_help="Show a key's shard, replicas and latency.",
    epilog=BYTES_HELP + "\n\n\b\nExamples:\n  kvctl explain user/42\n  kvctl explain user/42 -o json",
)
@click.argument("key", type=KEY)
@kvctl_command
async def explain(target: Target, key: bytes) -> None:
    """Show the shard and replicas that hold KEY, and a breakdown of read and write latency."""
    async with target.report() as rest:
        observed, found = await look(rest)
        if not key:
            raise CommandFailed("INVALID", "the key must not be empty", exit_code=failure.USAGE)
        explained = Explained(key, _shard_of(observed, target.keyspace, key), observed)
        if explained.shard.start or explained.shard.end:
            _require_bounds(await rest.get("/v1/whoami", documents.Caller), target.keyspace, key)
        await _measure(rest, target, explained, found.members)
    if target.json:
        print_json(_document(explained))
    else:
        for line in lines_of(explained):
            click.echo(line)


def _shard_of(observed: Observed, keyspace: str, key: bytes) -> ShardSeen:
    for shard in observed.shards:
        if shard.keyspace == keyspace and shard.covers(key):
            return shard
    if keyspace in observed.unrouted:
        raise CommandFailed("UNAVAILABLE", "no shard is known for this key", hint="kvctl doctor shows what is down")
    if all(shard.keyspace != keyspace for shard in observed.shards):
        raise NotFound(f"there is no keyspace {keyspace!r}")
    raise CommandFailed("UNAVAILABLE", "the node has no route for this key yet", hint="Try again.")


def _require_bounds(caller: documents.Caller, keyspace: str, key: bytes) -> None:
    """Hidden bounds locate only the keys within the caller's grants."""
    prefixes = [field_bytes(grant, "prefix") for grant in caller["grants"] if matches(grant["keyspace"], keyspace)]
    if caller["role"] != "admin" and not key.startswith(tuple(prefixes)):
        raise Forbidden("finding a key's shard requires a grant on the key, or the admin role")


async def _measure(rest: Rest, target: Target, explained: Explained, members: Sequence[Reached]) -> None:
    path = f"/v1/kv/{quote(target.keyspace, safe='')}?start={quote(explained.key)}&limit=1"
    entry = explained.observed.endpoint
    explained.timings["empty_ms"] = await _median_ms(rest, entry, "/healthz")
    explained.timings["read_ms"] = await _median_ms(rest, entry, path)
    with contextlib.suppress(CommandFailed, NotReached):  # the entry node follows leader changes
        items: Sequence[Mapping[str, Any]] = (await rest.get_from(entry, path, dict[str, Any]))["items"]
        explained.is_there = bool(items) and field_bytes(items[0], "key") == explained.key
    leader = explained.observed.nodes.get(explained.shard.leader or "")
    reached = next((one for one in members if leader and one.name == leader.name), None)
    if leader is None or reached is None or not leader.is_up:
        return
    if not reached.status:
        note(f"no timings of the leader {leader.name}: {reached.why}")
        return
    if url := await direct_url(rest, leader.row):
        stale = path + "&consistency=stale&max_staleness_ms=10000"
        explained.timings["leader_read_ms"] = await _median_ms(rest, url, path)
        explained.timings["stale_read_ms"] = await _median_ms(rest, url, stale)
    else:
        explained.timings |= {"leader_read_ms": None, "stale_read_ms": None}
        note(f"reads at the leader were not timed: {leader.row['address']} is unreachable from here")
    with contextlib.suppress(CommandFailed, NotReached):
        for name, value in histograms(await rest.text_from(reached.url, f"/metrics{reached.query}")).items():
            explained.timings |= {f"{name} p50": value[0], f"{name} p99": value[1]}


async def _median_ms(rest: Rest, url: str, path: str) -> float | None:
    taken = []
    for _ in range(ROUNDS):
        began = time.perf_counter()
        try:
            async with asyncio.timeout(5.0):
                await rest.get_from(url, path, object)
        except CommandFailed, NotReached, TimeoutError:
            return None
        taken.append(time.perf_counter() - began)
    return round(sorted(taken)[ROUNDS // 2] * 1_000, 3)


def histograms(text: str) -> dict[str, tuple[float | None, float | None]]:
    """Parse Prometheus text into (p50, p99) in ms for each of HISTOGRAMS."""
    buckets: dict[str, list[tuple[float, int]]] = {}
    for name, bound, count in _BUCKET.findall(text):
        buckets.setdefault(name, []).append((float(bound), int(float(count))))
    found = {}
    for name in HISTOGRAMS:
        rows = sorted(buckets.get(name, ()))
        counts = [after - before for (_, before), (_, after) in zip([(0.0, 0), *rows], rows, strict=False)]
        bounds = [bound for bound, _ in rows if bound != float("inf")]
        if bounds:
            found[name] = quantile_ms(counts, bounds, 0.5), quantile_ms(counts, bounds, 0.99)
    return found


# -- output


def lines_of(explained: Explained) -> list[str]:
    shard, observed, timings = explained.shard, explained.observed, explained.timings
    leader = observed.nodes.get(shard.leader or "")
    state = TROUBLES[shard.trouble] if shard.trouble else "healthy"  # JSON keeps "well"
    there = {True: "exists", False: "does not exist", None: "can't be read now"}[explained.is_there]
    lines = [
        click.style(f"{records.typed(explained.key)} {there}", bold=True),
        f"  shard     {shard.id} of keyspace {shard.keyspace}, {state}",
        f"  keys      {records.typed(shard.start) or 'first key'} to {records.typed(shard.end) or 'last key'}",
        f"  epoch     version {shard.version}, conf {shard.conf}; term {shard.term}",
        f"  size      {bytes_text(shard.data_bytes)}; {shard.reads:,} reads and {shard.writes:,} writes a second",
        "  leader    " + (f"{leader.name} at {leader.row['address']}" if leader else "none"),
    ]
    for name in (*shard.voters, *shard.learners):
        node = observed.nodes.get(name)
        role = "learner" if name in shard.learners else "leads" if name == shard.leader else "follows"
        round_trip = node.row["round_trip_ms"] if node else None
        far = "" if round_trip is None else f", {_ms(round_trip)} from {observed.hello['node']}"
        lines.append(f"  replica   {name}: {role}, {node.text if node else 'unknown'}{far}")
    return [*lines, "", *_read_lines(explained), "", *_write_lines(timings)]


def _read_lines(explained: Explained) -> list[str]:
    timings, shard, node = explained.timings, explained.shard, explained.observed.hello["node"]
    here, there = timings.get("read_ms"), timings.get("leader_read_ms")
    lines = [click.style(f"a read through {node}", bold=True) + f"  {_ms(here)} total"]
    lines.append(f"  {_ms(timings.get('empty_ms')):>9}  HTTP round trip to {node} (GET /healthz)")
    if node == shard.leader:
        lines.append("             this node leads the shard: no forwarding")
    elif here is not None and there is not None:
        lines.append(f"  {_ms(max(0.0, here - there)):>9}  forwarding to leader {shard.leader} (over a direct read)")
    stale = timings.get("stale_read_ms")
    if there is not None and stale is not None:
        confirm = max(0.0, there - stale)
        lines.append(f"  {_ms(confirm):>9}  leadership confirmation on {shard.leader} (over a stale read)")
        lines.append(f"  {_ms(stale):>9}  stale read on {shard.leader}: HTTP and key lookup")
    return lines


def _write_lines(timings: Mapping[str, float | None]) -> list[str]:
    names = {
        "kvstore_raft_commit_seconds": "proposal to response, including replication and apply",
        "kvstore_log_fsync_seconds": "log fsync on the leader (followers sync in parallel)",
        "kvstore_apply_seconds": "applying one batch of entries",
    }
    lines = [click.style("a write at the leader", bold=True) + "  p50, p99 since the node started"]
    for name, text in names.items():
        lines.append(f"  {_ms(timings.get(f'{name} p50')):>9} {_ms(timings.get(f'{name} p99')):>9}  {text}")
    return [*lines, "  for individual slow requests, see the node's log (--slow-request-ms)"]


def _document(explained: Explained) -> dict[str, Any]:
    shard = explained.shard
    leader = explained.observed.nodes.get(shard.leader or "")
    return {
        **records.field("key", explained.key),
        "exists": explained.is_there,
        "asked": explained.observed.endpoint,
        "shard": {
            "id": shard.id,
            "keyspace": shard.keyspace,
            **records.field("start", shard.start),
            **records.field("end", shard.end),
            "epoch": {"version": shard.version, "conf": shard.conf},
            "term": shard.term,
            "leader": shard.leader,
            "address": leader.row["address"] if leader else None,
            "replicas": [{"node": name, "role": "voter"} for name in shard.voters]
            + [{"node": name, "role": "learner"} for name in shard.learners],
            "approximate_bytes": shard.data_bytes,
            "state": TROUBLES[shard.trouble],
        },
        "timings_ms": explained.timings,
    }


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f} ms" if value < 10 else f"{value:,.0f} ms"
