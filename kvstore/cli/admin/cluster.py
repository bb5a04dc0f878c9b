"""kvctl's commands on the cluster: status, members, shards, routes, node, replicas.

Invariant: the JSON of `members`, `shards` and `routes` has the REST API's fields; other tools rely on them
           (docs/scripting.md).
"""

import asyncio
from base64 import b64encode
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import quote

import click

from kvstore.base import documents
from kvstore.base.documents.verdict import Fault, Verdict, VerdictState
from kvstore.base.ids import META_SHARD
from kvstore.base.shards import uncovered
from kvstore.base.tasks import Tasks
from kvstore.base.text import bytes_text, duration_text
from kvstore.base.verdict import OUTAGES, is_replacing, reasons_of, titled
from kvstore.cli.admin.placement import can_stop, drain, scatter, undrain
from kvstore.cli.admin.removal import remove
from kvstore.cli.cluster_status import ID_DIGITS, NodeView, ShardView, node_view, shard_views
from kvstore.cli.keys.data import BYTES_HELP, KEY
from kvstore.cli.reach import DOWN, Contact, Reached, reach_all
from kvstore.cli.records import readable, typed
from kvstore.cli.render import columns, note, print_answer, print_json, print_table, round_trip_text
from kvstore.cli.survey import Survey, survey
from kvstore.cli.target import Target, kvctl_command, run, target_of, target_options
from kvstore.remote.failure import CommandFailed
from kvstore.remote.rest import Rest
from kvstore.remote.shard_routes import field_bytes

CHANGE_SECONDS = 70.0  # longer than the node's 60 s limit; a change may copy a whole shard
MEMBERS_WIDE = (">HEARD", "ID")  # columns of `members` that a narrow terminal has no room for
MEMBERS_COLUMNS = 115
STATUS_SECONDS = 5.0


# ---------------------------------------------------------------------------------------------------------- status


@click.command()
@kvctl_command
async def status(target: Target) -> None:
    """Show the cluster's verdict, node health and shard leaders.

    Exits with 0 if the cluster serves: every shard has a leader, and an endpoint is ready. Otherwise exits with 1. A
    cluster can serve while a node is down; kvctl doctor fails unless it is healthy.
    """
    async with target.report(seconds=STATUS_SECONDS) as rest:
        tasks = Tasks()
        try:
            unready = tasks.spawn(_unready(rest))
            found = await survey(rest)
            outages = [one["text"] for one in found.verdict["reasons"] if one["kind"] in OUTAGES]
            outage = outages[0] if outages else await unready
        finally:
            await tasks.close()
    _print_status(target, found, serving=not outage)
    if outage:
        raise CommandFailed("UNAVAILABLE", f"the cluster is not ready: {outage}", hint="kvctl doctor shows the causes")


async def _unready(rest: Rest) -> str:
    """Why no endpoint is ready, or "".

    Invariant: exit code 0 rests on reads, which /readyz makes. A leader may not know yet that it lost its majority.
    """
    try:
        await rest.get("/readyz", documents.Ready)
    except CommandFailed as failed:
        return failed.message
    return ""


def _print_status(target: Target, found: Survey, *, serving: bool) -> None:
    reached, verdict = found.members, found.verdict
    views = [_view_of(one) for one in reached]
    shards = _with_unasked_leaders(views, found.routes)
    is_healthy = verdict["state"] == VerdictState.HEALTHY
    if target.json:
        lacks_members = any(one.node_id is None for one in reached)
        print_json(
            {
                "healthy": serving and is_healthy,
                "serving": serving,
                "verdict": verdict,
                "unchecked": [one.name for one in reached if not one.status] + ["the member list"] * lacks_members,
                "cluster": next((one.status["cluster_id"] for one in reached if one.status), None),
                "nodes": [_node_json(view, one.member) for view, one in zip(views, reached, strict=True)],
                "shards": [{"id": shard.id, "leader": shard.leader, "term": shard.term} for shard in shards],
            }
        )
        return
    print_table(
        ("NODE", "STATE", "ADDRESS", "LEADS", ">SHARDS", "UP FOR", ">LOG", ">DATA", ">MEMORY", "VERSION"),
        [_node_row(view, one, shards, verdict) for view, one in zip(views, reached, strict=True)],
    )
    if serving or not is_healthy:  # otherwise the failed read is the better evidence
        note(verdict["text"])
    for reason in verdict["reasons"]:
        note(reason["text"])


def _view_of(one: Reached) -> NodeView:
    address = one.member["address"]
    if one.status:
        return node_view(one.status, address=address)
    return NodeView(one.name, address, up=one.state != DOWN, note=one.why, version=one.member["version"])


def _with_unasked_leaders(views: Sequence[NodeView], routes: Sequence[documents.Route]) -> list[ShardView]:
    """The shards' leaders. For a live node that gave no status, the other nodes say what it leads."""
    shards = {shard.id: shard for shard in shard_views(views)}
    unasked = {view.name for view in views if view.up and not view.status}
    if not unasked:
        return list(shards.values())
    heard = [ShardView(one["id"], one["leader"], one["term"]) for view in views for one in view.replicas]
    for row in routes:
        if row["id"] not in shards:
            shards[row["id"]] = ShardView(row["id"], None, row["term"])
            heard.append(ShardView(row["id"], row["leader"], row["term"]))
    for shard in heard:
        if shard.leader in unasked and shard.term >= shards[shard.id].term:
            shards[shard.id] = shard
    return [shard for _, shard in sorted(shards.items())]


def _node_json(view: NodeView, member: Contact) -> dict[str, Any]:
    return {
        "name": view.name,
        "address": view.address,
        "up": view.up,
        "state": member["state"],
        **({"status": view.status} if view.status else {"note": view.note}),
    }


def _node_row(view: NodeView, reached: Reached, shards: Sequence[ShardView], verdict: Verdict) -> tuple[Any, ...]:
    state = reached.state
    kinds = {one["kind"] for one in verdict["reasons"] if view.name in one["nodes"]}
    if Fault.REPLACING in kinds:
        state = "replacing"
    elif kinds & {Fault.UNHEALTHY, Fault.DISK_FULL}:
        state = "unhealthy"
    elif not view.up and reached.member["state"] in ("suspect", "dead", "left"):
        state = reached.member["state"]
    led = view.leads if view.status else [shard.id for shard in shards if shard.leader == view.name]
    leads = ", ".join(str(shard) for shard in led[:8]) + (" …" if len(led) > 8 else "")
    return view.name, state, view.address, leads, *_status_cells(view.status), view.version


def _status_cells(status: documents.Status | None) -> tuple[str, ...]:
    if status is None:
        return "", duration_text(None), bytes_text(None), bytes_text(None), ""
    memory = status["memory"]["used_bytes"], status["memory"]["budget_bytes"]
    return (
        str(len(status["shards"])),
        duration_text(status["uptime_ms"] / 1_000),
        bytes_text(status["log"]["used_bytes"]),
        bytes_text(status["state"]["used_bytes"]),
        " / ".join(bytes_text(size) for size in memory if size is not None),
    )


# --------------------------------------------------------------------------------------------- members


@click.command()
@kvctl_command
async def members(target: Target) -> None:
    """List the cluster's members and their states.

    This is the gossip view of the node that answers, with each member's reasons for ill health. FOR is the
    time in the current state, RTT the probe round-trip time, and HEARD the time since the last reply. INCARNATION
    increases when a node restarts or refutes a report that it is down. Narrow terminals omit some columns; -o json
    includes all fields.
    """
    async with target.report() as rest:
        listed = await rest.get("/v1/members", list[documents.Member])
        seen = await _ask_members(rest) if any(row.get("ailments", []) != [] for row in listed) else {}
    for row in listed:
        if own := seen.get(row["node_id"]):
            row["ailments"] = list(reasons_of(own))
    if target.json:
        print_json(listed)
        return
    replacing = {row["node_id"] for row in listed if is_replacing(row["node_id"], seen.values())}
    listed = [row | {"state": "replacing"} if row["node_id"] in replacing else row for row in listed]
    headings = ("NODE", "STATE", ">FOR", "ADDRESS", ">RTT", ">INCARNATION", "VERSION", ">HEARD", "ID", "LABELS")
    shown = [heading for heading in headings if heading not in MEMBERS_WIDE or columns() >= MEMBERS_COLUMNS]
    rows = [dict(zip(headings, _member_row(row), strict=True)) for row in listed]
    print_table(shown, [[row[heading] for heading in shown] for row in rows], empty="no members", folds="LABELS")
    for one in seen.values():
        if reasons := reasons_of(one):
            note(f"{titled(one['name'], one.get('host'))} is unhealthy: {'; '.join(reasons.values())}")


async def _ask_members(rest: Rest) -> dict[str, documents.Status]:
    """What the members say of themselves, by id. The node that answers knows only its peers' kinds of reason."""
    with suppress(CommandFailed):
        return {one.status["node_id"]: one.status for one in await reach_all(rest) if one.status}
    return {}


def _member_row(row: documents.Member) -> tuple[Any, ...]:
    heard = _seconds(row["heard_age_ms"])
    return (
        row["name"],
        ", ".join([row["state"], *(row.get("ailments") or ())]),
        duration_text(_seconds(row["state_age_ms"])),
        row["address"],
        round_trip_text(row["round_trip_ms"]),
        None if row["incarnation"] is None else str(row["incarnation"]),
        row["version"],
        "-" if heard is None else f"{duration_text(heard)} ago",
        row["node_id"][:ID_DIGITS],
        ", ".join(f"{name}={value}" for name, value in sorted(row["labels"].items())),
    )


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1_000


# ---------------------------------------------------------------------------------------------------------- shards


@target_options
@click.group(invoke_without_command=True)
@click.pass_context
def shards(context: click.Context) -> None:
    """List, split, merge or move shards.

    The list exits with 1 if it lacks a shard, because none of that shard's nodes answered.
    """
    if context.invoked_subcommand is None:
        target = target_of(context)
        run(target, lambda: _list_shards(target))


shards.add_command(scatter)


async def _list_shards(target: Target) -> None:
    async with target.report() as rest:
        members = await reach_all(rest)
        rows, missing = await _all_shards(rest, members)
    if target.json:
        print_json(rows)
    else:
        _print_shards(rows)
    if missing:
        message = f"the list lacks shard {', '.join(map(str, missing))}: no node with a replica answered"
        raise CommandFailed("INCOMPLETE", message, hint="kvctl status shows the nodes", fields={"missing": missing})
    # One node's report is enough if the list confirms it. A node that has just joined knows no keyspace.
    reported = {name for one in members if one.status for name in one.status["incomplete_keyspaces"]}
    ranges = [(row["keyspace"], field_bytes(row, "start"), field_bytes(row, "end")) for row in rows]
    if names := uncovered(reported, ranges):
        message = f"the list lacks part of keyspace {', '.join(names)}: no running node has a replica"
        raise CommandFailed("INCOMPLETE", message, hint="kvctl doctor shows what is down", fields={"missing": []})


def _print_shards(rows: Sequence[documents.Shard]) -> None:
    print_table(
        ("SHARD", "KEYSPACE", "START", "END", "EPOCH", "LEADER", "REPLICAS", ">SIZE", ">LOAD"),
        [
            (
                f"{row['id']} (meta)" if row["id"] == META_SHARD else str(row["id"]),
                row["keyspace"],
                typed(field_bytes(row, "start")) or "(first)",
                typed(field_bytes(row, "end")) or "(last)",
                _epoch(row["epoch"]),
                row["leader"],
                _replicas_text(row["replicas"]),
                bytes_text(row["approximate_bytes"]) + (" (one group)" if row["indivisible"] else ""),
                f"{row['reads_per_second'] + row['writes_per_second']:,}/s",
            )
            for row in rows
        ],
        empty="no shards",
    )
    for row in rows:
        if row["taken_in_by"]:
            note(f"shard {row['id']} is being merged into shard {row['taken_in_by']}")
        group = row["large_group"]
        if group:
            name = readable(field_bytes(group, "name"))
            note(f"shard {row['id']} holds the key group {name}, {bytes_text(group['bytes'])}, which can't be split")


async def _all_shards(rest: Rest, members: Sequence[Reached]) -> tuple[list[documents.Shard], list[int]]:
    """Merge all nodes' shard lists, preferring the leader's row. A node lists only its own replicas.

    Also returns the ids that the routes have and the lists lack, if a node did not answer.
    """
    answers = await asyncio.gather(*(member.shards(rest) for member in members))
    if all(answer is None for answer in answers):
        rows = await rest.get("/v1/shards", list[documents.Shard])  # raises a descriptive error
        return rows, await _unlisted(rest, {row["id"] for row in rows})
    best: dict[int, tuple[tuple[int, int, int, bool], documents.Shard]] = {}
    for member, answer in zip(members, answers, strict=True):
        if answer is None and member.state == DOWN:
            note(f"not answering: {member.name}")
        elif answer is None:
            note(f"the list may be incomplete: {member.name} was not asked, since {member.why}")
        for row in answer or ():
            rank = (row["term"], row["epoch"]["version"], row["epoch"]["conf"], row["leader"] == member.name)
            if row["id"] not in best or rank > best[row["id"]][0]:
                best[row["id"]] = (rank, row)
    missing = await _unlisted(rest, set(best)) if None in answers else []
    return [row for _, (_, row) in sorted(best.items())], missing


async def _unlisted(rest: Rest, listed: set[int]) -> list[int]:
    routes = (await rest.get("/v1/routes", documents.Routes))["shards"]
    return sorted({META_SHARD, *(row["id"] for row in routes)} - listed)


def _epoch(epoch: documents.Epoch) -> str:
    return f"{epoch['version']}.{epoch['conf']}"


def _replicas_text(replicas: Sequence[documents.ShardReplica]) -> str:
    return ", ".join(one["node"] + ("" if one["role"] == "voter" else f" ({one['role']})") for one in replicas)


@shards.command(epilog="\b\nExample:\n  kvctl shards transfer 2 n3")
@click.argument("shard", type=click.IntRange(min=1))
@click.argument("to_node", metavar="NODE")
@kvctl_command
async def transfer(target: Target, shard: int, to_node: str) -> None:
    """Transfer the leadership of SHARD to NODE.

    Clients see no errors during the transfer.
    """
    async with target.rest(seconds=CHANGE_SECONDS) as rest:
        answer = await rest.change(
            "POST", f"/v1/shards/{shard}/transfer", {"node": to_node}, kind=documents.LeaderTransferred
        )
    print_answer(answer, f"{to_node} leads shard {shard}", as_json=target.json)


@shards.command(epilog=BYTES_HELP + "\n\n\b\nExamples:\n  kvctl shards split --at m\n  kvctl shards split 2")
@click.argument("shard", type=click.IntRange(min=1), required=False)
@click.option(
    "--at", "key", type=KEY, metavar="KEY", help="The first key of the right half. Default: the middle of the data."
)
@kvctl_command
async def split(target: Target, shard: int | None, key: bytes | None) -> None:
    """Split SHARD, or the shard that holds KEY.

    No data is copied, and requests are delayed by one election at most. A key group is never split: its keys share a
    prefix that ends at the first } after the first {.
    """
    if shard is None and key is None:
        raise click.UsageError("specify a SHARD, or a KEY with --at")
    async with target.rest(seconds=CHANGE_SECONDS) as rest:
        if shard is None:
            assert key is not None
            shard = await _shard_of(rest, target.keyspace, key)
        body = {} if key is None else {"at_base64": b64encode(key).decode()}
        answer = await rest.change("POST", f"/v1/shards/{shard}/split", body, kind=documents.Split)
    at = typed(field_bytes(answer, "at"))
    child = answer["child"]
    text = f"shard {shard} already ends at {at}"
    print_answer(
        answer,
        text if child is None else f"shard {shard} ends at {at} now; shard {child} begins there",
        as_json=target.json,
    )


@shards.command(epilog=BYTES_HELP + "\n\n\b\nExamples:\n  kvctl shards merge 2\n  kvctl shards merge --at m")
@click.argument("shard", type=click.IntRange(min=1), required=False)
@click.option("--at", "key", type=KEY, metavar="KEY", help="Merge the two shards that meet at KEY.")
@kvctl_command
async def merge(target: Target, shard: int | None, key: bytes | None) -> None:
    """Merge the next shard in key order into SHARD.

    Requests to the right-hand shard pause for a few milliseconds. If the shards are on different nodes, its replicas
    are moved first; `kvctl operators` shows the progress.
    """
    if (shard is None) == (key is None):
        raise click.UsageError("specify a SHARD, or a KEY with --at")
    async with target.rest(seconds=CHANGE_SECONDS) as rest:
        query = f"?keyspace={quote(target.keyspace, safe='')}" if shard is None else ""  # an id is of any keyspace
        rows = (await rest.get(f"/v1/routes{query}", documents.Routes))["shards"]
        keyspace = next((row["keyspace"] for row in rows if row["id"] == shard), target.keyspace)
        bounds = {
            row["id"]: (field_bytes(row, "start"), field_bytes(row, "end"))
            for row in rows
            if row["keyspace"] == keyspace
        }
        if key is not None:
            shard = next((one for one, (_, end) in bounds.items() if end and end == key), None)
        end = bounds.get(shard or 0, (b"", b""))[1]
        neighbour = next((one for one, (start, _) in bounds.items() if end and start == end), None)
        if shard is None or neighbour is None:
            raise CommandFailed(
                "INVALID",
                "there is no adjacent shard to merge at that position",
                hint="List the shard boundaries with `kvctl shards`.",
            )
        answer = await rest.change("POST", f"/v1/shards/{shard}/merge", {"absorb": neighbour}, kind=documents.Merge)
    print_answer(answer, f"merged shard {neighbour} into shard {shard}", as_json=target.json)


async def _shard_of(rest: Rest, keyspace: str, key: bytes) -> int:
    """The shard that ends at the key, if it is already a boundary; otherwise the shard that holds it."""
    content = await rest.get(f"/v1/routes?keyspace={quote(keyspace, safe='')}", documents.Routes)
    rows = [(field_bytes(row, "start"), field_bytes(row, "end"), row["id"]) for row in content["shards"]]
    for _, end, shard in rows:
        if end == key:
            return shard
    for start, end, shard in rows:
        if start <= key and (not end or key < end):
            return shard
    raise CommandFailed("UNAVAILABLE", "no route is known for the key", hint="Try again in a moment.")


# ---------------------------------------------------------------------------------------------------------- routes


@click.command()
@kvctl_command
async def routes(target: Target) -> None:
    """Show the leader of each key range.

    This is the routing table that clients use.
    """
    async with target.report() as rest:
        content = await rest.get("/v1/routes", documents.Routes)
    if target.json:
        print_json(content)
        return
    print_table(
        ("SHARD", "START", "END", "EPOCH", "LEADER", "ADDRESS"),
        [
            (
                str(row["id"]),
                typed(field_bytes(row, "start")) or "(first)",
                typed(field_bytes(row, "end")) or "(last)",
                _epoch(row["epoch"]),
                row["leader"],
                row["address"],
            )
            for row in content["shards"]
        ],
        empty="no routes",
    )


# ------------------------------------------------------------------------------------------------ nodes and replicas


@click.group()
def node() -> None:
    """Drain, check or remove a node or host."""


node.add_command(drain)
node.add_command(undrain)
node.add_command(can_stop)
node.add_command(remove)


@click.group()
def replicas() -> None:
    """Add or remove the replicas of a shard."""


@replicas.command("add", epilog="\b\nExample:\n  kvctl replicas add 2 n4")
@click.argument("shard", type=click.IntRange(min=1))
@click.argument("on_node", metavar="NODE")
@kvctl_command
async def replicas_add(target: Target, shard: int, on_node: str) -> None:
    """Add a replica of SHARD on NODE.

    The replica starts as a learner and becomes a voter once it has caught up. If the shard then exceeds its replication
    factor, the placement driver removes a replica.
    """
    async with target.rest(seconds=CHANGE_SECONDS) as rest:
        answer = await rest.change(
            "POST", f"/v1/shards/{shard}/replicas", {"node": on_node}, kind=documents.ReplicaAdded
        )
    print_answer(answer, f"shard {shard} has a replica on {on_node}", as_json=target.json)


@replicas.command("remove", epilog="\b\nExample:\n  kvctl replicas remove 2 n1")
@click.argument("shard", type=click.IntRange(min=1))
@click.argument("on_node", metavar="NODE")
@kvctl_command
async def replicas_remove(target: Target, shard: int, on_node: str) -> None:
    """Remove the replica of SHARD from NODE.

    If another member is available, a replacement is added there first, so the replica count does not drop.
    """
    async with target.rest(seconds=CHANGE_SECONDS) as rest:
        answer = await rest.change(
            "DELETE", f"/v1/shards/{shard}/replicas/{quote(on_node, safe='')}", kind=documents.ReplicaRemoved
        )
    print_answer(answer, f"shard {shard} has no replica on {on_node} any more", as_json=target.json)
