"""The options, the connection and the messages that the commands for runs and for schedules share."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import click
import msgspec

from kvstore.base.errors import Invalid, KVError
from kvstore.cli.render import print_json, warn
from kvstore.cli.target import Target
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.runs import json_numbers, views
from kvstore.runs.errors import RunConflict, RunNotFound, ScheduleNotFound, UnreadableRecord
from kvstore.runs.served import by_worker
from kvstore.runs.tags import parse_tags

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.workflows.client import Workflows

_RUN_HINTS: dict[type, str] = {
    RunNotFound: "kvctl workflows list shows the runs of this keyspace",
    RunConflict: "kvctl workflows show ID describes the run",
    UnreadableRecord: "Upgrade kvctl, or remove the run with kvctl workflows delete ID --force",
}
_SCHEDULE_HINTS: dict[type, str] = {
    ScheduleNotFound: "kvctl workflows schedules shows the schedules of this keyspace",
    RunConflict: _RUN_HINTS[RunConflict],
    UnreadableRecord: "Upgrade kvctl, or remove the schedule with kvctl workflows schedules delete NAME",
}


def tag_option(text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    def parse(_context: click.Context, _option: click.Parameter, texts: tuple[str, ...]) -> dict[str, str]:
        try:
            return parse_tags(texts)
        except Invalid as error:
            raise click.BadParameter(error.message) from None

    return click.option(
        "--tag", "tags", metavar="NAME=VALUE", multiple=True, callback=parse, help=f"{text} Repeatable."
    )


def parse_json(text: str) -> list[Any]:
    """The value in a list, so that `null` differs from a missing option."""
    try:
        return [msgspec.json.Decoder(float_hook=json_numbers.parse).decode(text)]
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"""{error}. A string needs double quotes, as in '"text"'""") from None


def exact_value(payload: bytes | None) -> Any:
    """For printing as JSON, with every digit of a long number."""
    return views.value_of(payload, digits=True)


@asynccontextmanager
async def connect(target: Target, *, schedules: bool = False) -> AsyncIterator[tuple[Client, Workflows[Client]]]:
    """`schedules` selects the hints for a command that acts on schedules."""
    from kvstore.workflows.client import Workflows  # deferred, to keep startup fast
    from kvstore.workflows.errors import PayloadError, PayloadTooLarge

    try:
        async with target.client() as client:
            yield client, Workflows(client)
    except PayloadError as error:
        raise CommandFailed("TOO_LARGE" if isinstance(error, PayloadTooLarge) else "INVALID", str(error)) from None
    except KVError as error:
        raise failure_of(error, schedules=schedules) from None


def failure_of(error: KVError, *, schedules: bool = False) -> CommandFailed:
    """With a hint about runs or schedules, in place of the one about keys."""
    failed, hints = failure.from_error(error), _SCHEDULE_HINTS if schedules else _RUN_HINTS
    failed.hint = next((hint for kind, hint in hints.items() if isinstance(error, kind)), failed.hint)
    if not error.definite:
        failed.hint = "Repeat the command, which is safe" if schedules else hints[RunConflict]
    return failed


async def warn_unserved(client: Client, workflow: str) -> None:
    served = sorted({name for names in await by_worker(client) for name in names})
    if workflow not in served:
        others = f" (workers serve {', '.join(map(repr, served[:10]))})" if served else ""
        warn(f"no worker serves {workflow!r}{others}; start one with kvstore worker MODULE")


def print_outcome(target: Target, fields: dict[str, Any], text: str) -> None:
    if target.json:
        print_json(fields)
    else:
        click.echo(text)
