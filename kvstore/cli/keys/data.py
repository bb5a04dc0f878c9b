"""Key commands: put, get, delete, cas, incr, scan, count and delete-range.

Invariant: a value reaches a terminal unescaped only with `get --raw`. A pipe gets the exact bytes from any `get`.
"""

import base64
import os
import sys
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote_to_bytes

import click

from kvstore.base.errors import Conflict, FenceLost, KVError
from kvstore.base.limits import REQUEST_BYTES_MAX
from kvstore.base.text import counted
from kvstore.cli.confirm import confirm
from kvstore.cli.durations import parse_time, parse_ttl
from kvstore.cli.listing import Listing, limit_option
from kvstore.cli.records import AS_BASE64, field, print_value, readable, record, shortened, typed
from kvstore.cli.render import columns, note, print_json, print_table
from kvstore.cli.target import Target, kvctl_command, stop, target_of
from kvstore.operations import Found, Item, Mismatch
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed

if TYPE_CHECKING:
    from kvstore.operations.batches import Fence


class Bytes(click.ParamType[bytes]):
    """A bytes argument. `@base64:...` is decoded; with `stdin`, `-` reads standard input."""

    name = "text"

    def __init__(self, *, stdin: bool = False) -> None:
        self._stdin = stdin

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> bytes:
        if isinstance(value, bytes):
            return value
        if self._stdin and value == "-":
            data = sys.stdin.buffer.read(REQUEST_BYTES_MAX + 1)
            if len(data) > REQUEST_BYTES_MAX:
                message = f"standard input has more than {REQUEST_BYTES_MAX} bytes"
                stop(target_of(click.get_current_context()), CommandFailed("TOO_LARGE", message))
            return data
        if value.startswith(AS_BASE64):
            try:
                return base64.b64decode(value.removeprefix(AS_BASE64), validate=True)
            except ValueError as error:
                self.fail(f"not base64: {error}", param, ctx)
        return os.fsencode(value)


KEY = Bytes()
VALUE = Bytes(stdin=True)
BYTES_HELP = "Pass a binary key or value in base64, as in @base64:AAEC."
TIME_HELP = 'TIME is RFC 3339 with a zone, such as 2026-03-01T14:05:00Z, or a duration such as "20m ago".'
at_option = click.option("--at", type=parse_time, metavar="TIME", help="Read from history, as of just before TIME.")
consistent_option = click.option(
    "--consistent/--no-consistent",
    default=True,
    help="Show one moment or fail; or let each page and shard have its own.",
)
ttl_option = click.option(
    "--ttl", type=parse_ttl, metavar="TIME", help="Delete the key after TIME, such as 30, 30s or 5m. [never]"
)


def parse_lease_id(text: str) -> int:
    """Clients of the etcd API may choose negative ids."""
    if not text.removeprefix("-").isdecimal() or not int(text) or not -(1 << 63) <= int(text) < 1 << 63:
        raise ValueError("a lease id must be a signed 64-bit integer other than 0")
    return int(text)


lease_option = click.option("--lease", type=parse_lease_id, metavar="ID", help="Delete the key when this lease ends.")
keep_ttl_option = click.option("--keep-ttl", is_flag=True, help="Keep the TTL or lease of the key, which must exist.")


def _parse_fence(text: str) -> Fence:
    from kvstore.server.api.rest.fence import parse_fence  # deferred, to keep startup fast

    try:
        return parse_fence(unquote_to_bytes(os.fsencode(text)))
    except KVError as error:
        raise ValueError(error.message) from None


fence_option = click.option(
    "--fence",
    type=_parse_fence,
    metavar="TOKEN:KEY",
    help='Write only while this lock is held; otherwise exit with 4. Under kvctl lock, pass "$KVSTORE_FENCE".',
)


def _check_expiry(ttl: float | None, lease: int | None, keep_ttl: bool) -> None:
    if (ttl is not None) + (lease is not None) + keep_ttl > 1:
        raise click.UsageError("give either --ttl or --lease or --keep-ttl")


def range_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """--prefix, or --start and --end."""
    for decorate in (
        click.option("--end", type=KEY, metavar="KEY", help="End of the range (exclusive)."),
        click.option("--start", type=KEY, metavar="KEY", help="Start of the range (inclusive)."),
        click.option("--prefix", type=KEY, metavar="TEXT", help="Only keys with this prefix."),
    ):
        function = decorate(function)
    return function


def check_range(*, prefix: bytes | None, start: bytes | None, end: bytes | None) -> None:
    """Raises click.UsageError."""
    if prefix is not None and (start is not None or end is not None):
        raise click.UsageError("--prefix cannot be combined with --start or --end")


@click.command(
    epilog=BYTES_HELP + "\n\n\b\nExamples:\n  kvctl put fruit apple\n  kvctl put config/app - < app.toml\n"
    "  kvctl put session/7 alice --ttl 5m"
)
@click.argument("key", type=KEY)
@click.argument("value", type=VALUE)
@ttl_option
@lease_option
@keep_ttl_option
@fence_option
@kvctl_command
async def put(
    target: Target, key: bytes, value: bytes, ttl: float | None, lease: int | None, keep_ttl: bool, fence: Fence | None
) -> None:
    """Store VALUE under KEY. If VALUE is -, read it from standard input."""
    _check_expiry(ttl, lease, keep_ttl)
    async with target.client() as client:
        revision = await client.put(key, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl, fence=fence)
    if target.json:
        print_json({**field("key", key), "revision": revision})
    else:
        click.echo(f"ok, revision {revision}")


@click.command(
    epilog=BYTES_HELP + "\n\n\b\nExamples:\n  kvctl get fruit\n  kvctl get user/42 | jq .name\n"
    "  kvctl get config/app > app.toml"
)
@click.argument("key", type=KEY)
@click.option("--raw", is_flag=True, help="Print the exact bytes on a terminal too.")
@click.option("--revision", type=click.IntRange(min=1), metavar="N", help="Read the value as of revision N.")
@kvctl_command
async def get(target: Target, key: bytes, raw: bool, revision: int | None) -> None:
    """Print the value of KEY. Exits with 3 if the key does not exist.

    A pipe or file gets the exact bytes. On a terminal, backslashes and control characters are escaped, and a line break
    follows.
    """
    if raw and target.json:
        raise click.UsageError("give either --raw or -o json")
    async with target.client() as client:
        found = await reading(client.get_record(key, revision=revision))
    if found is None:
        raise no_such_key(key, revision)
    if target.json:
        print_json(record(key, found))
    elif raw or not sys.stdout.isatty():
        sys.stdout.buffer.write(found.value)
        sys.stdout.buffer.flush()
    else:
        print_value(found.value)


def no_such_key(key: bytes, revision: int | None = None) -> CommandFailed:
    when = "" if revision is None else f" at revision {revision}"
    return CommandFailed("NOT_FOUND", f"there is no key {readable(key)}{when}", exit_code=failure.NOT_FOUND)


async def reading(awaitable: Any) -> Any:
    """Await a read. Its timeout is a plain failure, never an unknown outcome."""
    try:
        return await awaitable
    except KVError as error:
        raise failure.from_error(error, reading=True) from None


@click.command(epilog=BYTES_HELP)
@click.argument("key", type=KEY)
@fence_option
@kvctl_command
async def delete(target: Target, key: bytes, fence: Fence | None) -> None:
    """Delete KEY. Succeeds even if the key does not exist."""
    async with target.client() as client:
        deleted = await client.delete(key, fence=fence)
    if target.json:
        print_json({**field("key", key), "deleted": deleted})
    else:
        click.echo("deleted" if deleted else "nothing to delete")


@click.command(
    epilog=BYTES_HELP + "\n\n\b\nExamples:\n"
    "  kvctl cas lock me --absent            create the key if it does not exist\n"
    "  kvctl cas fruit pear --expect apple   change apple to pear\n"
    "  kvctl cas fruit plum --revision 12    unless it changed since revision 12",
)
@click.argument("key", type=KEY)
@click.argument("new", type=VALUE)
@click.option("--expect", "expected", type=KEY, metavar="OLD", help="Only if the value is OLD.")
@click.option("--absent", is_flag=True, help="Only if there is no such key.")
@click.option("--revision", type=click.IntRange(min=1), metavar="N", help="Only if it was last changed at revision N.")
@ttl_option
@lease_option
@keep_ttl_option
@fence_option
@kvctl_command
async def cas(
    target: Target,
    key: bytes,
    new: bytes,
    expected: bytes | None,
    absent: bool,
    revision: int | None,
    ttl: float | None,
    lease: int | None,
    keep_ttl: bool,
    fence: Fence | None,
) -> None:
    """Compare and set.

    Stores NEW under KEY if the condition holds; otherwise exits with 4.
    """
    if (expected is not None) + absent + (revision is not None) != 1:
        raise click.UsageError("give exactly one of --expect, --absent and --revision")
    _check_expiry(ttl, lease, keep_ttl)
    condition: dict[str, Any] = {"expected": expected} if expected is not None else {"revision": revision}
    if absent:
        condition = {"absent": True}
    async with target.client() as client:
        try:
            changed = await client.cas(key, new, ttl=ttl, lease=lease, keep_ttl=keep_ttl, fence=fence, **condition)
        except FenceLost:
            raise
        except Conflict as conflict:
            raise _conflict(key, conflict) from None
    if target.json:
        print_json({**field("key", key), "revision": changed})
    else:
        click.echo(f"ok, revision {changed}")


def _conflict(key: bytes, conflict: Conflict) -> CommandFailed:
    current = conflict.detail.current if isinstance(conflict.detail, Mismatch) else conflict.detail
    if isinstance(current, Found):
        message = f"the value is {shortened(current.value, 60)} at revision {current.mod_revision}"
    else:
        message = "there is no such key"
    return CommandFailed(
        "CONFLICT",
        message,
        hint=conflict.info.hint,
        exit_code=failure.CONFLICT,
        fields={"current": record(key, current) if isinstance(current, Found) else None},
    )


@click.command(
    epilog=BYTES_HELP + "\n\n\b\nExamples:\n  kvctl incr visits\n  kvctl incr stock/pears --by -3\n"
    "  kvctl incr requests/alice --ttl 1m"
)
@click.argument("key", type=KEY)
@click.option("--by", "delta", type=int, default=1, metavar="N", help="The amount to add; may be negative. [1]")
@click.option("--ttl", type=parse_ttl, metavar="TIME", help="If this creates the key, delete it after TIME.")
@kvctl_command
async def incr(target: Target, key: bytes, delta: int, ttl: float | None) -> None:
    """Atomically add to a counter and print its new value.

    A missing key counts as 0. Exits with 4 if the value is not a decimal 64-bit integer, or the sum would overflow.
    """
    async with target.client() as client:
        try:
            value = await client.incr(key, delta, ttl=ttl)
        except Conflict as conflict:
            failed = _conflict(key, conflict)
            failed.hint = "The value and the sum must both be decimal 64-bit integers"
            raise failed from None
    if target.json:
        print_json({**field("key", key), "value": value})
    else:
        click.echo(value)


@click.command(
    epilog=f"{BYTES_HELP} {TIME_HELP}\n\n\b\nExamples:\n  kvctl scan\n  kvctl scan --prefix user/ --limit 10\n"
    '  kvctl scan --start a --end b --reverse -o json\n  kvctl scan --prefix user/ --at "20m ago"'
)
@range_options
@limit_option("keys", 100)
@click.option("--reverse", is_flag=True, help="List in descending order.")
@click.option("--keys-only", is_flag=True, help="Print one key per line, without fetching values.")
@at_option
@consistent_option
@kvctl_command
async def scan(
    target: Target,
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
    at: datetime | None,
    consistent: bool,
) -> None:
    """List keys with their values.

    Keys are sorted bytewise. To copy keys with their TTLs, use kvctl export.
    """
    check_range(prefix=prefix, start=start, end=end)
    async with target.client() as client:
        read = partial(
            client.scan if at is None else partial(client.scan_at, at),
            prefix=prefix,
            start=start,
            end=end,
            reverse=reverse,
            keys_only=keys_only,
            consistent=consistent,
        )
        listing = Listing[Item](lambda most: read(limit=most), limit, lambda item: len(item.value))
        if target.json:
            await listing.print_json("items", lambda item: record(item.key, item, value=not keys_only))
            return
        async for items, continues in listing.parts():
            if keys_only and items:
                click.echo("\n".join(readable(item.key) for item in items))
            else:
                _print_items(items, continues)
    if listing.more and listing.last is not None:
        last = typed(listing.last.key)
        way = f"--end {last}" if reverse else f"the keys after {last}"
        note(f"more follow ({way}); raise --limit, or use kvctl export")


def _print_items(items: list[Item], continues: bool) -> None:
    rows = [(readable(item.key), item.value, str(item.mod_revision), str(item.version)) for item in items]
    width = max(20, columns() - 24 - max((len(row[0]) for row in rows), default=0))
    print_table(
        ("KEY", "VALUE", ">REVISION", ">VERSION"),
        [(key, shortened(value, width), revision, version) for key, value, revision, version in rows],
        empty="no keys found",
        continues=continues,
    )


@click.command(epilog=BYTES_HELP + "\n\n\b\nExamples:\n  kvctl count\n  kvctl count --prefix user/")
@range_options
@consistent_option
@kvctl_command
async def count(target: Target, prefix: bytes | None, start: bytes | None, end: bytes | None, consistent: bool) -> None:
    """Count the keys of a keyspace or a range."""
    check_range(prefix=prefix, start=start, end=end)
    async with target.client() as client:
        total = await reading(client.count(prefix=prefix, start=start, end=end, consistent=consistent))
    if target.json:
        print_json({"count": total})
    else:
        click.echo(total)


@click.command(
    "delete-range", epilog="\b\nExamples:\n  kvctl delete-range --prefix tmp/ --yes\n  kvctl delete-range --all"
)
@range_options
@click.option("--all", "all_keys", is_flag=True, help="Delete every key of the keyspace.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@kvctl_command
async def delete_range(
    target: Target, prefix: bytes | None, start: bytes | None, end: bytes | None, all_keys: bool, yes: bool
) -> None:
    """Delete all keys in a range.

    Keys are deleted in batches of up to 1,000. Each batch is atomic, but the command as a whole is not.
    """
    if all_keys == any(bound is not None for bound in (prefix, start, end)):
        raise click.UsageError("name a range: either --prefix, or --start and --end, or --all")
    check_range(prefix=prefix, start=start, end=end)
    if b"" in (prefix, start, end):
        raise click.UsageError("a prefix or bound is empty: omit it for an open bound, or use --all for every key")
    if not yes:
        which = f"of the keyspace {target.keyspace}" if all_keys else _which(prefix, start, end)
        await confirm(f"Delete all keys {which}?")
    async with target.client() as client:
        deleted = await client.delete_range(start, end, prefix=prefix, all=all_keys)
    if target.json:
        print_json({"deleted": deleted})
    else:
        click.echo(f"deleted {counted(deleted, 'key')}")


def _which(prefix: bytes | None, start: bytes | None, end: bytes | None) -> str:
    if prefix is not None:
        return f"that begin with {readable(prefix)}"
    return f"from {readable(start or b'') or 'the first'} up to {readable(end or b'') or 'the last'}"
