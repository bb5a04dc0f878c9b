"""`kvctl history`: lists the retained changes of a key or a range."""

from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any

import click

from kvstore.base.times import format_ms
from kvstore.cli.durations import parse_time
from kvstore.cli.keys.data import BYTES_HELP, KEY, TIME_HELP, check_range, range_options
from kvstore.cli.listing import Listing, limit_option
from kvstore.cli.records import field, readable, record, shortened
from kvstore.cli.render import columns, note, print_table
from kvstore.cli.target import Target, kvctl_command
from kvstore.operations import Change
from kvstore.operations.past import TimedChange


@click.command(
    epilog=f"{BYTES_HELP} {TIME_HELP}\n\n\b\nExamples:\n  kvctl history fruit\n  kvctl get fruit --revision 12\n"
    '  kvctl history --prefix user/ --since "30m ago"'
)
@click.argument("key", type=KEY, required=False)
@range_options
@click.option("--since", type=parse_time, metavar="TIME", help="Only a range's changes from TIME on.")
@click.option("--until", type=parse_time, metavar="TIME", help="Only a range's changes before TIME.")
@limit_option("changes", 100)
@kvctl_command
async def history(
    target: Target,
    key: bytes | None,
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    since: datetime | None,
    until: datetime | None,
    limit: int | None,
) -> None:
    """List the recent changes of KEY or a range, newest first.

    A range's changes show their times, each by the clock of its own shard. Pass one to kvctl scan --at to see the keys
    just before that change. kvctl keyspaces shows how long changes are retained.
    """
    if (key is None) == (prefix is None and start is None and end is None):
        raise click.UsageError("name either a KEY, or a range with --prefix, or --start and --end")
    if key is not None and (since or until):
        raise click.UsageError("--since and --until need a range, such as --prefix")
    check_range(prefix=prefix, start=start, end=end)
    async with target.client() as client:

        def read(most: int | None) -> AsyncIterator[Change]:
            if key is not None:
                return client.history(key, limit=most)
            return client.range_history(prefix=prefix, start=start, end=end, since=since, until=until, limit=most)

        listing = Listing(read, limit, lambda change: len(change.record.value) if change.record else 0)
        if target.json:
            await listing.print_json("changes", _fields)
            return
        async for changes, continues in listing.parts():
            if key is None:
                _print_range([change for change in changes if isinstance(change, TimedChange)], continues)
            else:
                headings = (">REVISION", "TYPE", ">VERSION", "VALUE")
                empty = f"no changes of {readable(key)} are retained"
                print_table(headings, map(_cells, changes), empty=empty, continues=continues)
    if listing.more:
        note("older changes follow; raise --limit" + (", or use --until" if key is None else ""))


def _fields(change: Change) -> dict[str, Any]:
    time = {"time": _time(change)} if isinstance(change, TimedChange) else {}
    if change.record is None:
        return {"type": "delete", **time, **field("key", change.key), "mod_revision": change.revision}
    return {"type": "put", **time, **record(change.key, change.record)}


def _time(change: TimedChange) -> str | None:
    return format_ms(change.time_ms) if change.time_ms else None


def _cells(change: Change) -> tuple[str, ...]:
    if change.record is None:
        return str(change.revision), "delete", "", ""
    value = shortened(change.record.value, max(20, columns() - 36))
    return str(change.revision), "put", str(change.record.version), value


def _print_range(changes: list[TimedChange], continues: bool) -> None:
    keys = [readable(change.key) for change in changes]
    width = max(20, columns() - 48 - max(map(len, keys), default=0))
    rows = [
        (
            _time(change) or "unknown",
            str(change.revision),
            "put" if change.record else "delete",
            key,
            shortened(change.record.value, width) if change.record else "",
        )
        for change, key in zip(changes, keys, strict=True)
    ]
    print_table(
        ("TIME", ">REVISION", "TYPE", "KEY", "VALUE"),
        rows,
        empty="no changes of the range are retained",
        continues=continues,
    )
