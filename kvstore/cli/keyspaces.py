"""kvctl keyspaces: list and create keyspaces.

Invariant: the JSON has the REST API's fields.
"""

from __future__ import annotations

from urllib.parse import quote

import click

from kvstore.cli.render import print_json, print_table
from kvstore.cli.target import Target, kvctl_command, run, target_of, target_options

CHANGE_SECONDS = 20.0


@target_options
@click.group(invoke_without_command=True)
@click.pass_context
def keyspaces(context: click.Context) -> None:
    """List the keyspaces, or create one."""
    if context.invoked_subcommand is None:
        target = target_of(context)
        run(target, lambda: _list_keyspaces(target))


async def _list_keyspaces(target: Target) -> None:
    async with target.rest() as rest:
        rows = await rest.get("/v1/keyspaces")
    if target.json:
        print_json(rows)
        return
    print_table(
        ("KEYSPACE", ">NUMBER", ">REPLICAS"),
        [(row["name"], str(row["number"]), str(row["replication_factor"])) for row in rows],
    )


@keyspaces.command(epilog="\b\nExamples:\n  kvctl keyspaces create orders\n  kvctl keyspaces create cache --replicas 1")
@click.argument("name")
@click.option(
    "--replicas", metavar="N", type=click.IntRange(1, 7), help="Replication factor. [the replication_factor setting]"
)
@kvctl_command
async def create(target: Target, name: str, replicas: int | None) -> None:
    """Create a keyspace: a namespace with its own shards.

    A keyspace cannot be renamed or deleted; only its keys can be deleted. Creating an existing keyspace is not an
    error.
    """
    body = {} if replicas is None else {"replication_factor": replicas}
    async with target.rest(seconds=CHANGE_SECONDS) as rest:
        answer = await rest.change("PUT", f"/v1/keyspaces/{quote(name, safe='')}", body)
    if target.json:
        print_json(answer)
    else:
        click.echo(f"keyspace {name} " + ("created" if answer["created"] else "already exists"))
