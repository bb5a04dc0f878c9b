"""`kvctl ls`: one level of the keys, as folders.

Invariant: keys are escaped, so that one cannot control the terminal or take more than one line.
"""

import shlex
from datetime import datetime
from functools import partial
from typing import Any

import click

from kvstore.cli.keys.data import BYTES_HELP, KEY, TIME_HELP, at_option, consistent_option
from kvstore.cli.listing import Listing, limit_option
from kvstore.cli.records import field, readable, record, typed
from kvstore.cli.render import note
from kvstore.cli.target import Target, kvctl_command
from kvstore.operations.folders import Child, Folder


@click.command(
    epilog=f"{BYTES_HELP} {TIME_HELP}\n\n\b\nExamples:\n  kvctl ls\n  kvctl ls users/\n"
    "  kvctl ls cache: --delimiter : -o json\n  kvctl ls users/ --after users/ada/"
)
@click.argument("prefix", type=KEY, default="")
@click.option("--delimiter", type=KEY, default="/", show_default=True, help="What ends the name of a folder.")
@click.option("--after", type=KEY, metavar="KEY", help="Continue after this key or folder.")
@limit_option("keys and folders", 1_000)
@click.option("--reverse", is_flag=True, help="List in descending order.")
@at_option
@consistent_option
@kvctl_command
async def ls(
    target: Target,
    prefix: bytes,
    delimiter: bytes,
    after: bytes | None,
    limit: int | None,
    reverse: bool,
    at: datetime | None,
    consistent: bool,
) -> None:
    """List the keys and folders under a prefix.

    Keys that contain the delimiter after the prefix are shown as one folder, which ends with the delimiter. The keys in
    a folder are skipped, so its size does not matter. To look inside, give the folder as the prefix.
    """
    folders: list[dict[str, str]] = []

    def fields(child: Child) -> dict[str, Any] | None:
        if isinstance(child, Folder):
            folders.append(field("key", child.key))
            return None
        return record(child.key, child, value=False)

    async with target.client() as client:
        read = partial(
            client.children,
            prefix,
            delimiter=delimiter,
            after=after,
            reverse=reverse,
            keys_only=True,
            at=at,
            consistent=consistent,
        )
        listing = Listing[Child](lambda most: read(limit=most), limit)
        if target.json:
            await listing.print_json("items", fields, {"folders": folders})
            return
        async for children, _ in listing.parts():
            if children:
                click.echo("\n".join(readable(child.key) for child in children))
    if listing.last is None:
        note("no keys found")
    elif listing.more:
        note(f"more follow; raise --limit, or continue with --after {shlex.quote(typed(listing.last.key))}")
