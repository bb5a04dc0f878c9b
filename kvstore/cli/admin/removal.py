"""`kvctl node remove`.

Invariant: without --force, a node that is down is removed only if each of its shards keeps a majority. The nodes check
           this once all run 0.5.0 (admin/removal). Until then this command does, since an older leader would not.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from urllib.parse import urlencode

import click

from kvstore.base import documents
from kvstore.base.shards import loses_majority, uncovered
from kvstore.base.versions import OLDEST, ClusterVersion, Feature
from kvstore.cli.admin.placement import host_option, path_of
from kvstore.cli.cluster_status import ID_DIGITS
from kvstore.cli.confirm import confirm
from kvstore.cli.render import print_answer
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest
from kvstore.remote.shard_routes import field_bytes

SURVEY_SECONDS = 70.0
REMOVAL_SECONDS = 3_600.0  # the other copies of the node's replicas are read first


@click.command(epilog="\b\nExample:\n  kvctl node remove n2")
@click.argument("name")
@host_option
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@click.option("--force", is_flag=True, help="Remove a node that is down even if a shard needs its disk.")
@kvctl_command
async def remove(target: Target, name: str, host: bool, yes: bool, force: bool) -> None:
    """Permanently remove a node or host from the cluster.

    A running node shuts down when it is removed, so drain it first. Its replicas are rebuilt on other members, if any
    are available. It cannot rejoin with its old data directory. Do not remove a node just to restart it.

    If it runs and still has replicas, another copy of each is first read to the end, to rule out damage. If it is
    down and a shard can have no majority without it, the removal is refused. --force gives up that replica.
    """
    path = path_of(name, host=host)
    async with target.rest(seconds=SURVEY_SECONDS) as rest:
        members = await rest.get("/v1/members", list[documents.Member])
        if host:
            rows = [row for row in members if (row["labels"].get("host") or row["name"]) == name]
            ids = [row["node_id"] for row in rows][:1]
            which = f" ({', '.join(row['name'] for row in rows)})" if rows else ""
        else:
            rows = [row for row in members if row["name"] == name]
            ids = [row["node_id"] for row in rows if row["state"] != "left"]
            which = f" ({ids[0][:ID_DIGITS]})" if len(ids) == 1 else ""
        routes = await rest.get("/v1/routes", documents.Routes)
        nodes_check = ClusterVersion(routes.get("cluster_version", OLDEST)).allows(Feature.FORCED_REMOVAL)
        if not (nodes_check or force):
            await _require_majorities(rest, routes["shards"], members, rows)
    if not yes and sys.stdin.isatty():
        await confirm(f"Permanently remove {name}{which}?")
    # The id keeps a delayed request from removing a new node with the same name. There may be two, since gossip also
    # lists a former node while the member records are unavailable.
    query = ({"node_id": ids[0]} if len(ids) == 1 else {}) | ({"force": "true"} if force and nodes_check else {})
    path += f"?{urlencode(query)}" if query else ""
    async with target.rest(seconds=REMOVAL_SECONDS) as rest:
        if host:
            answer = await rest.change("DELETE", path, kind=documents.HostRemoved)
            print_answer(answer, f"removed {', '.join(answer['nodes']) or 'nothing'}", as_json=target.json)
        else:
            removed = await rest.change("DELETE", path, kind=documents.MemberRemoved)
            print_answer(removed, f"removed {name}", as_json=target.json)


async def _require_majorities(
    rest: Rest,
    routes: Sequence[documents.Route],
    members: Sequence[documents.Member],
    leaving: Sequence[documents.Member],
) -> None:
    if not (down := sorted({row["name"] for row in leaving if row["state"] != "alive"})):
        return
    keyspaces = [row["name"] for row in await rest.get("/v1/keyspaces", list[documents.Keyspace])]
    staying = {row["name"] for row in members if row not in leaving}
    who = ", ".join(down)
    advice = f"start {who} again, or add --force if its disk is lost"
    for route in routes:
        voters = {one["node"] for one in route["replicas"] if one["role"] == "voter"}
        if not voters.isdisjoint(down) and loses_majority(voters, voters - staying):
            text = f"shards of keyspace {route['keyspace']} can never have a majority without {who}; {advice}"
            raise CommandFailed("INVALID", text)
    ranges = [
        (one["keyspace"], field_bytes(one, "start"), field_bytes(one, "end")) for one in routes if one["replicas"]
    ]
    if names := uncovered(keyspaces, ranges):
        raise CommandFailed("UNAVAILABLE", f"some keys of keyspace {names[0]} may be stored only on {who}; {advice}")
