"""`kvctl queue`: adds messages to queues, counts them, and handles dead letters."""

from collections.abc import AsyncIterator
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING

import click

from kvstore.base.errors import NotFound
from kvstore.base.text import counted
from kvstore.cli.durations import parse_seconds
from kvstore.cli.keys.data import KEY, VALUE, reading
from kvstore.cli.listing import Listing, limit_option
from kvstore.cli.records import field, readable
from kvstore.cli.render import note, print_json, print_table
from kvstore.cli.target import Target, kvctl_command

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.recipes import DeadLetter, Queue

PAGE_LETTERS = 100
PREVIEW_CHARACTERS = 60
name_argument = click.argument("name", type=KEY)
id_argument = click.argument("message_id", metavar="[ID]", required=False)
all_option = click.option("--all", "everything", is_flag=True, help="All dead letters, instead of one ID.")


@click.group(epilog="\b\nExamples:\n  kvctl queue put emails hello --delay 5m\n  kvctl queue requeue emails --all")
def queue() -> None:
    """Add and count queue messages, and handle dead letters."""


@queue.command()
@name_argument
@click.argument("value", type=VALUE)
@click.option("--delay", type=parse_seconds, default="0", metavar="TIME", help="Deliver after TIME, such as 30s or 5m.")
@click.option("--dedup-id", type=KEY, help="Add nothing if this id was used recently. It is kept for 5 minutes.")
@click.option("--key", type=KEY, help="Messages with the same key share a partition.")
@kvctl_command
async def put(target: Target, name: bytes, value: bytes, delay: int, dedup_id: bytes | None, key: bytes | None) -> None:
    """Add a message and print its id. If VALUE is -, read it from standard input."""
    async with target.client() as client:
        message_id = await _queue(client, name).enqueue(value, delay=delay, dedup_id=dedup_id, key=key)
    if target.json:
        print_json({"id": message_id})
    else:
        click.echo(message_id)


@queue.command()
@name_argument
@kvctl_command
async def stats(target: Target, name: bytes) -> None:
    """Count the ready, delayed, claimed and dead messages."""
    async with target.client() as client:
        counts = asdict(await reading(_queue(client, name).counts()))
    if target.json:
        print_json(counts)
    else:
        print_table([f">{state.upper()}" for state in counts], [list(counts.values())])


@queue.command()
@name_argument
@limit_option("dead letters", 100)
@click.option("--after", metavar="ID", help="Continue after this message.")
@kvctl_command
async def dead(target: Target, name: bytes, limit: int | None, after: str | None) -> None:
    """List dead letters. Only JSON output has long values and errors in full."""
    async with target.client() as client:
        read = partial(_dead_letters, _queue(client, name), after)
        listing = Listing(read, limit, lambda one: len(one.value))
        if target.json:
            await listing.print_json("dead", _letter_fields)
            return
        async for letters, continues in listing.parts():
            rows = [(one.id, one.attempts, _preview(one.error.encode()), _preview(one.value)) for one in letters]
            print_table(("ID", ">ATTEMPTS", "ERROR", "VALUE"), rows, empty="no dead letters", continues=continues)
    if listing.more and listing.last is not None:
        note(f"more follow: continue with --after {listing.last.id}")


def _letter_fields(one: DeadLetter) -> dict[str, object]:
    return {"id": one.id, "attempts": one.attempts, "error": one.error, **field("value", one.value)}


async def _dead_letters(source: Queue[Client], after: str | None, left: int | None) -> AsyncIterator[DeadLetter]:
    while left != 0:
        letters = await source.dead_letters(limit=min(left or PAGE_LETTERS, PAGE_LETTERS), after=after)
        if not letters:
            return
        for letter in letters:
            yield letter
        after, left = letters[-1].id, left and left - len(letters)


@queue.command()
@name_argument
@id_argument
@all_option
@kvctl_command
async def requeue(target: Target, name: bytes, message_id: str | None, everything: bool) -> None:
    """Deliver dead letters again. Exits with 3 if ID is not a dead letter."""
    _check_selection(message_id, everything)
    async with target.client() as client:
        _report(target, "requeued", message_id, await _queue(client, name).requeue_dead(message_id))


@queue.command()
@name_argument
@id_argument
@all_option
@kvctl_command
async def purge(target: Target, name: bytes, message_id: str | None, everything: bool) -> None:
    """Delete dead letters. Exits with 3 if ID is not a dead letter."""
    _check_selection(message_id, everything)
    async with target.client() as client:
        _report(target, "purged", message_id, await _queue(client, name).purge_dead(message_id))


def _queue(client: Client, name: bytes) -> Queue[Client]:
    from kvstore.recipes import Queue  # deferred, to keep startup fast

    return Queue(client, name)


def _preview(data: bytes) -> str:
    text = readable(data)
    return text if len(text) <= PREVIEW_CHARACTERS else text[:PREVIEW_CHARACTERS] + "..."


def _check_selection(message_id: str | None, everything: bool) -> None:
    if everything == (message_id is not None):
        raise click.UsageError("give either an ID or --all")


def _report(target: Target, action: str, message_id: str | None, count: int) -> None:
    if message_id is not None and not count:
        raise NotFound(f"the queue has no dead letter {message_id}")
    if target.json:
        print_json({action: count})
    else:
        click.echo(f"{action} {counted(count, 'dead letter')}")
