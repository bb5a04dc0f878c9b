"""`kvctl history`: lists a key's retained changes."""

from __future__ import annotations

from typing import Any

import click

from kvstore.base.errors import KVError
from kvstore.cli import failure
from kvstore.cli.keys.data import BYTES_HELP, KEY
from kvstore.cli.records import field, readable, record, shortened
from kvstore.cli.render import columns, note, print_json, print_table
from kvstore.cli.target import Target, kvctl_command
from kvstore.operations import Change


@click.command(epilog=BYTES_HELP + "\n\n\b\nExamples:\n  kvctl history fruit\n  kvctl get fruit --revision 12")
@click.argument("key", type=KEY)
@click.option(
    "--limit", type=click.IntRange(1, 1_000_000), default=100, show_default=True, help="Maximum number of changes."
)
@kvctl_command
async def history(target: Target, key: bytes, limit: int) -> None:
    """List the recent changes of KEY, newest first.

    kvctl keyspaces shows how long changes are retained.
    """
    async with target.client() as client:
        try:
            changes = [change async for change in client.history(key, limit=limit + 1)]
        except KVError as error:
            raise failure.from_error(error, reading=True) from None
    more = len(changes) > limit
    del changes[limit:]
    if target.json:
        print_json({"changes": [_fields(change) for change in changes], "more": more})
        return
    print_table(
        (">REVISION", "TYPE", ">VERSION", "VALUE"),
        map(_cells, changes),
        empty=f"no changes of {readable(key)} are retained",
    )
    if more:
        note("older changes follow; raise --limit")


def _fields(change: Change) -> dict[str, Any]:
    if change.record is None:
        return {"type": "delete", **field("key", change.key), "mod_revision": change.revision}
    return {"type": "put", **record(change.key, change.record)}


def _cells(change: Change) -> tuple[str, ...]:
    if change.record is None:
        return str(change.revision), "delete", "", ""
    value = shortened(change.record.value, max(20, columns() - 36))
    return str(change.revision), "put", str(change.record.version), value
