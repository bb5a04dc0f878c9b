"""`kvctl check`: compare the replicas of shards now. The JSON output is a list of the REST API's reports."""

import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import TypedDict, final

import click

from kvstore.base import documents
from kvstore.base.ids import META_SHARD
from kvstore.base.limits import SNAPSHOT_SECONDS_MAX
from kvstore.base.tasks import Tasks
from kvstore.base.text import counted
from kvstore.cli.render import print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest

CHECK_SECONDS = 6 * SNAPSHOT_SECONDS_MAX + 90.0  # longer than the server's limit for one shard
ROUNDS_MAX = 3  # over the shards that have appeared since the last round


@final
class Unchecked(TypedDict):
    """Stands in for the report of a shard that could not be checked."""

    shard: int | None
    status: str
    error: str
    replicas: list[documents.ReplicaHash]


Outcome = documents.ConsistencyReport | Unchecked


@click.command(epilog="\b\nExamples:\n  kvctl check\n  kvctl check 2 7 -o json")
@click.argument("shards", metavar="[SHARD]...", nargs=-1, type=click.IntRange(1))
@kvctl_command
async def check(target: Target, shards: tuple[int, ...]) -> None:
    """Verify that replicas hold the same data.

    Checks the given shards, or all shards of all keyspaces, one at a time. A replica that differs from the majority is
    rebuilt. Exits with 0 if every replica was compared and all agree, otherwise with 1.
    """
    reports = []
    async with target.rest(seconds=CHECK_SECONDS) as rest:
        tasks = Tasks()
        tasks.spawn(rest.watch_for_freezes())  # a check may take an hour, so its timeout cannot detect them
        try:
            async for report in _check_each(rest, shards) if shards else _check_all(target, rest):
                reports.append(report)
                if not target.json:
                    _show(report)
        finally:
            await tasks.close()
    totals = Counter(report["status"] for report in reports if report["shard"] is not None)
    if target.json:
        print_json(reports)
    else:
        summary = ", ".join(f"{number:,} {status}" for status, number in sorted(totals.items()))
        if lacking := len(reports) - totals.total():
            summary += f"; {counted(lacking, 'keyspace')} with unchecked keys"
        click.echo(f"{counted(totals.total(), 'shard')}: {summary}")
    if totals["consistent"] < len(reports):
        sys.exit(failure.FAILED)


async def _check_each(rest: Rest, shards: Sequence[int]) -> AsyncIterator[Outcome]:
    for shard in shards:
        yield await _check(rest, shard, keep_going=len(shards) > 1)


async def _check_all(target: Target, rest: Rest) -> AsyncIterator[Outcome]:
    """Also checks the shards that split off meanwhile, and reports the keys for which no shard is known."""
    done: set[int] = set()
    quick = target.rest()  # reopened for each request, but it remembers which endpoints to try last
    for rounds_left in range(ROUNDS_MAX, -1, -1):
        async with quick:
            routes = await quick.get("/v1/routes", documents.Routes)
        if not (new := sorted({META_SHARD, *(route["id"] for route in routes["shards"])} - done)):
            break
        done.update(new)
        down = _without_running_replica(routes)
        for shard in new:
            if shard in down:  # a frozen node would accept the request, and never answer
                yield _incomplete(shard, "none of its replicas is on a running node")
            else:
                yield await _check(rest, shard, keep_going=True) if rounds_left else _incomplete(shard, "it is too new")
    async with quick:
        status = await quick.get("/v1/status", documents.Status)
    for name in status["incomplete_keyspaces"]:
        yield _incomplete(None, f"some keys of keyspace {name} have no known replica on a running node")


def _without_running_replica(routes: documents.Routes) -> set[int]:
    """A route that a node knows only from gossip may list no replicas at all."""
    alive = {node["name"] for node in routes["nodes"]}
    holders = {route["id"]: {one["node"] for one in route["replicas"]} for route in routes["shards"]}
    return {shard for shard, names in holders.items() if names and names.isdisjoint(alive)}


def _incomplete(shard: int | None, error: str) -> Unchecked:
    return {"shard": shard, "status": "incomplete", "error": error, "replicas": []}


async def _check(rest: Rest, shard: int, *, keep_going: bool) -> Outcome:
    try:
        return await rest.change("POST", f"/v1/shards/{shard}/check", kind=documents.ConsistencyReport, reading=True)
    except CommandFailed as error:
        if not keep_going or error.code == "UNREACHABLE":
            raise
        return _incomplete(shard, error.message)


def is_only_damaged(report: documents.ConsistencyReport) -> bool:
    """Whether no majority agreed because of damaged records, while no two readable replicas differ."""
    replicas = report["replicas"]
    hashes = {one["hash"] for one in replicas if one["hash"]}
    explained = any(one["corrupt"] for one in replicas) and not any(one["forked"] for one in replicas)
    return explained and len(hashes) <= 1 and report["majority_hash"] is None


def _show(report: Outcome) -> None:
    if "error" in report:
        subject = f"shard {report['shard']}: " if report["shard"] else ""
        click.echo(f"{subject}{report['status']}: {report['error']}")
        return
    click.echo(f"shard {report['shard']}: {report['status']} at index {report['index']}")
    if report["status"] == "consistent":
        return
    for replica in report["replicas"]:
        fault = "forked log" if replica["forked"] else "corrupt record" if replica["corrupt"] else None
        result = fault or replica["error"] or (replica["hash"] or "")[:16]
        click.echo(f"  {replica['node']}  {result}{'  (rebuilding)' if replica['rebuild'] else ''}")
    if is_only_damaged(report):
        click.echo("  a damaged replica is rebuilt once an intact one leads: run kvctl doctor")
    elif report["status"] == "inconsistent" and report["majority_hash"] is None:
        click.echo("  no majority, so nothing is rebuilt: see docs/runbooks/replicas-differ.md")
