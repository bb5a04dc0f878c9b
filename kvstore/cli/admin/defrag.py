"""kvctl defrag: return unused disk space to the file system, one node at a time."""

from urllib.parse import quote

import click

from kvstore.base import documents
from kvstore.base.limits import DEFRAG_SECONDS_MAX
from kvstore.base.text import bytes_text
from kvstore.cli.render import print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed


@click.command(epilog="\b\nExamples:\n  kvctl defrag\n  kvctl defrag n2 n3")
@click.argument("nodes", metavar="[NODE]...", nargs=-1)
@kvctl_command
async def defrag(target: Target, nodes: tuple[str, ...]) -> None:
    """Return the space of deleted data to the file system.

    Rewrites the database files of the named nodes, or of all members, one node at a time and while the cluster serves.
    Each node needs free space for a copy of its live data. The command stops at the first node that fails.
    """
    async with target.rest() as rest:
        members = [member["name"] for member in await rest.get("/v1/members", list[documents.Member])]
    for name in nodes:
        if name not in members:
            raise CommandFailed(
                "NOT_FOUND", f"there is no member {name!r}", hint="See kvctl members.", exit_code=failure.NOT_FOUND
            )
    remaining = list(dict.fromkeys(nodes or members))
    results: list[object] = []
    async with target.rest(seconds=DEFRAG_SECONDS_MAX) as rest:
        while remaining:
            name = remaining.pop(0)
            try:
                result = await rest.change("POST", f"/v1/members/{quote(name, safe='')}/defrag", kind=documents.Defrag)
            except CommandFailed as error:
                # A node that did not answer may still be copying, so do not start on a second one.
                error.message = f"{name}: {error.message}"
                error.fields |= {"completed": results, "remaining": remaining}
                if remaining:
                    error.hint = f"To continue without it: kvctl defrag {' '.join(remaining)}"
                raise
            results.append(result)
            if not target.json:
                released, size = bytes_text(result["released_bytes"]), bytes_text(result["file_bytes"])
                click.echo(f"{name}: released {released} in {result['seconds']:.1f} s; its files now take {size}")
    if target.json:
        print_json(results)
