"""`kvctl ls`: one level of the keys, as folders.

Invariant: keys are escaped, so that one cannot control the terminal or take more than one line.
"""

import shlex
from datetime import datetime

import click

from kvstore.base.errors import KVError
from kvstore.cli.keys.data import BYTES_HELP, KEY, TIME_HELP, at_option, consistent_option
from kvstore.cli.records import field, readable, record, typed
from kvstore.cli.render import note, print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.operations.folders import Folder
from kvstore.remote import failure


@click.command(
    epilog=f"{BYTES_HELP} {TIME_HELP}\n\n\b\nExamples:\n  kvctl ls\n  kvctl ls users/\n"
    "  kvctl ls cache: --delimiter : -o json\n  kvctl ls users/ --after users/ada/"
)
@click.argument("prefix", type=KEY, default="")
@click.option("--delimiter", type=KEY, default="/", show_default=True, help="What ends the name of a folder.")
@click.option("--after", type=KEY, metavar="KEY", help="Continue after this key or folder.")
@click.option(
    "--limit",
    type=click.IntRange(1, 1_000_000),
    default=1_000,
    show_default=True,
    help="Maximum number of keys and folders.",
)
@click.option("--reverse", is_flag=True, help="List in descending order.")
@at_option
@consistent_option
@kvctl_command
async def ls(
    target: Target,
    prefix: bytes,
    delimiter: bytes,
    after: bytes | None,
    limit: int,
    reverse: bool,
    at: datetime | None,
    consistent: bool,
) -> None:
    """List the keys and folders under a prefix.

    Keys that contain the delimiter after the prefix are shown as one folder, which ends with the delimiter. The keys in
    a folder are skipped, so its size does not matter. To look inside, give the folder as the prefix.
    """
    async with target.client() as client:
        try:
            found = client.children(
                prefix,
                delimiter=delimiter,
                after=after,
                limit=limit + 1,
                reverse=reverse,
                keys_only=True,
                at=at,
                consistent=consistent,
            )
            children = [child async for child in found]
        except KVError as error:
            raise failure.from_error(error, reading=True) from None
    more = len(children) > limit
    del children[limit:]
    if target.json:
        items = [record(child.key, child, value=False) for child in children if not isinstance(child, Folder)]
        folders = [field("key", child.key) for child in children if isinstance(child, Folder)]
        print_json({"items": items, "folders": folders, "more": more})
    elif not children:
        note("no keys found")
    else:
        click.echo("\n".join(readable(child.key) for child in children))
        if more:
            note(f"more follow; raise --limit, or continue with --after {shlex.quote(typed(children[-1].key))}")
