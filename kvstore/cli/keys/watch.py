"""`kvctl watch`: prints changes as they happen.

Invariant: an event is one line, flushed before the next event is taken. The resume token that is printed at the end
           therefore continues exactly after the last line.
"""

import asyncio
import math
import select
import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.errors import Compacted, Invalid, KVError
from kvstore.base.text import counted
from kvstore.cli.keys.data import BYTES_HELP, KEY, check_range, range_options
from kvstore.cli.records import field, readable, record
from kvstore.cli.render import note, to_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed

if TYPE_CHECKING:
    from kvstore.client import Event, Watch

PIPE_CHECK_SECONDS = 0.25
CONFIRM_SECONDS = 3.0


@click.command(
    epilog=BYTES_HELP + "\n\n\b\nExamples:\n"
    "  kvctl watch config/app --limit 1            wait for the next change\n"
    "  kvctl watch done --limit 1 --timeout 60     wait for at most a minute\n"
    "  kvctl watch --prefix user/ --initial        list the keys, then follow them\n"
    "  kvctl watch --prefix user/ -o json          one JSON object per line, with a resume token\n"
    "  kvctl watch --prefix user/ --resume TOKEN"
)
@click.argument("key", type=KEY, required=False)
@range_options
@click.option("--resume", metavar="TOKEN", help="Continue after this token, from a watch of the same keys.")
@click.option(
    "--initial", is_flag=True, help="First list the current keys, unless --resume continues an earlier watch."
)
@click.option("--previous", is_flag=True, help="Include the value before each change.")
@click.option("--progress", is_flag=True, help="Also print fresh tokens while nothing changes.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Exit after N events, not counting progress.")
@kvctl_command
async def watch(
    target: Target,
    key: bytes | None,
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    limit: int | None,
    **options: Any,
) -> None:
    """Print changes as they happen.

    Watches KEY, a prefix, a range, or by default the whole keyspace. Each line has the event type, revision, key and
    value, separated by tabs. The watch continues through node failures until Ctrl-C.

    With --timeout, it exits with 4 after that many seconds in total, unless --limit was reached. If the
    cluster is unavailable then, it exits with 1.
    """
    check_range(prefix=prefix, start=start, end=end)
    if key is not None and (prefix, start, end) != (None, None, None):
        raise click.UsageError("KEY cannot be combined with --prefix, --start or --end")
    if options["resume"] == "":  # an unset shell variable must not skip events
        raise click.BadParameter("the token is empty", param_hint="--resume")
    try:
        async with (
            target.client() as client,
            client.watch(key, prefix=prefix, start=start, end=end, **options) as events,
        ):
            seconds = min(target.timeout or CONFIRM_SECONDS, CONFIRM_SECONDS)
            reopen = partial(client.watch, key, prefix=prefix, start=start, end=end, timeout=seconds)
            await _follow(events, reopen, limit, target.timeout, as_json=target.json)
    except KVError as error:
        raise failure.from_error(error, reading=True) from None


async def _follow(
    events: Watch, reopen: Callable[..., Watch], limit: int | None, seconds: float | None, *, as_json: bool
) -> None:
    if not as_json:
        note("watching; press Ctrl-C to stop")
    now = asyncio.get_running_loop().time
    printed, deadline = 0, now() + (seconds or math.inf)
    try:
        while printed != limit:
            if (left := deadline - now()) <= 0:
                async with reopen(resume=events.token):  # an outage must not pass for a quiet key
                    pass
                message = f"--timeout ended the watch after {seconds:g} s and {counted(printed, 'event')}"
                raise _resumable(CommandFailed("WATCH_TIMEOUT", message, exit_code=failure.CONFLICT), events)
            event = await events.next(min(left, PIPE_CHECK_SECONDS))
            if event is not None:
                click.echo(to_json(_fields(event)) if as_json else _line(event))
                printed += event.type != "progress"
                await asyncio.sleep(0)  # lets Ctrl-C interrupt a backlog
            elif _reader_has_exited():
                raise BrokenPipeError
    except Compacted, Invalid:
        raise  # the token is of no use
    except KVError as error:
        raise _resumable(failure.from_error(error, reading=True), events) from None
    except asyncio.CancelledError:
        stopped = CommandFailed("INTERRUPTED", "stopped by Ctrl-C", exit_code=failure.INTERRUPTED)
        raise _resumable(stopped, events) from None
    if not as_json:
        note(f"continue with --resume {events.token}")


def _resumable(failed: CommandFailed, events: Watch) -> CommandFailed:
    failed.hint = "; ".join(filter(None, (failed.hint.rstrip("."), f"continue with --resume {events.token}")))
    failed.fields["token"] = events.token
    return failed


def _reader_has_exited() -> bool:
    """Without this check, `kvctl watch | head -1` would run until the second event."""
    if not hasattr(select, "poll"):  # Windows
        return False
    poll = select.poll()
    try:
        poll.register(sys.stdout, 0)
    except OSError:  # not a file
        return False
    return any(flags & (select.POLLERR | select.POLLHUP) for _, flags in poll.poll(0))


def _fields(event: Event) -> dict[str, Any]:
    fields: dict[str, Any] = {"type": event.type}
    if event.type == "put":
        fields |= record(event.key, event)
    elif event.type == "delete":
        fields |= {**field("key", event.key), "mod_revision": event.mod_revision}
    if event.previous is not None:
        fields["previous"] = record(event.key, event.previous)
    if event.initial:
        fields["initial"] = True
    return fields | {"token": event.token}


def _line(event: Event) -> str:
    if event.type == "progress":
        return f"progress\t{event.token}"
    cells = [event.type, str(event.mod_revision), readable(event.key), readable(event.value or b"")]
    if event.previous is not None:
        cells.append(f"was {readable(event.previous.value)}")
    return "\t".join(cells)
