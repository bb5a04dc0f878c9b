"""`kvctl workflows schedules`: lists, creates, pauses, resumes and deletes the schedules of workflows."""

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.errors import KVError
from kvstore.cli.coordination.workflows_shared import (
    connect,
    exact_value,
    parse_json,
    print_outcome,
    tag_option,
    warn_unserved,
)
from kvstore.cli.coordination.workflows_text import print_schedule, print_schedules, schedule_state
from kvstore.cli.listing import default_limit, limit_option
from kvstore.cli.render import note, print_json
from kvstore.cli.target import Target, kvctl_command, run, target_of, target_options
from kvstore.runs import schedule_control, views

if TYPE_CHECKING:
    from kvstore.client import Client

LIST_DEFAULT = 100


@target_options
@click.group(
    invoke_without_command=True,
    epilog="\b\nExample:\n  kvctl workflows schedules create digest-ada digest --cron '0 9 * * *' --input '\"ada\"'\n"
    "  kvctl workflows schedules pause digest-ada",
)
@click.pass_context
def schedules(context: click.Context) -> None:
    """List and change the schedules that start runs.

    A workflow's own `cron` is part of its code, and is not among them.
    """
    if context.invoked_subcommand is None:
        target = target_of(context)
        run(target, lambda: _list(target, "", default_limit(LIST_DEFAULT), None))


@schedules.command("list")
@click.option("--prefix", default="", metavar="TEXT", help="Only schedules whose names begin with TEXT.")
@limit_option("schedules", LIST_DEFAULT, None)
@click.option("--cursor", metavar="CURSOR", help="Continue an earlier list.")
@kvctl_command
async def list_schedules(target: Target, prefix: str, limit: int | None, cursor: str | None) -> None:
    """List schedules in order of name."""
    await _list(target, prefix, limit, cursor)


@schedules.command()
@click.argument("name")
@click.argument("workflow")
@click.option("--cron", required=True, metavar="EXPRESSION", help="Five fields, six with seconds first, or @daily.")
@click.option("--timezone", default="UTC", show_default=True, metavar="ZONE", help="Such as Europe/Paris.")
@click.option("--input", "arguments", metavar="JSON", type=parse_json, help="The workflow's one argument.")
@click.option(
    "--overlap",
    type=click.Choice(("allow", "skip")),
    default="allow",
    show_default=True,
    help="With skip, a tick starts no run while the last one is unfinished.",
)
@click.option("--priority", type=int, default=0, show_default=True, help="Runs with a higher one go first.")
@tag_option("A tag by which to list the schedule's runs.")
@kvctl_command
async def create(target: Target, name: str, workflow: str, arguments: list[Any] | None, **options: Any) -> None:
    """Start a run of WORKFLOW at each tick of the schedule NAME.

    If the schedule exists, this replaces its whole definition. A paused one stays paused.
    """
    async with connect(target, schedules=True) as (client, runs):
        await _report(target, client, await runs.schedule(name, workflow, *arguments or (), **options))


@schedules.command()
@click.argument("name")
@kvctl_command
async def show(target: Target, name: str) -> None:
    """Print a schedule with its arguments.

    Exits with 3 if it does not exist.
    """
    async with connect(target, schedules=True) as (client, _):
        schedule = await schedule_control.describe(client, name, decode=exact_value)
        await _warn_without_worker(target, client, schedule)
    if target.json:
        print_json(views.to_json(schedule))
    else:
        print_schedule(schedule)


@schedules.command()
@click.argument("name")
@kvctl_command
async def pause(target: Target, name: str) -> None:
    """Start no more runs. Those that have started continue.

    Exits with 3 if the schedule does not exist.
    """
    async with connect(target, schedules=True) as (client, runs):
        await _report(target, client, await runs.pause_schedule(name))


@schedules.command()
@click.argument("name")
@kvctl_command
async def resume(target: Target, name: str) -> None:
    """Continue with the next tick. Those that passed during the pause start no run.

    Exits with 3 if the schedule does not exist.
    """
    async with connect(target, schedules=True) as (client, runs):
        await _report(target, client, await runs.resume_schedule(name))


@schedules.command()
@click.argument("name")
@kvctl_command
async def delete(target: Target, name: str) -> None:
    """Delete a schedule, and leave its runs. Succeeds even if it does not exist."""
    async with connect(target, schedules=True) as (_, runs):
        deleted = await runs.delete_schedule(name)
    print_outcome(target, {"name": name, "deleted": deleted}, "deleted" if deleted else "nothing to delete")


async def _list(target: Target, prefix: str, limit: int | None, cursor: str | None) -> None:
    from kvstore.workflows.client import collect_schedules

    async with connect(target, schedules=True) as (client, _):
        page = await collect_schedules(client, prefix, limit, cursor)
    if target.json:
        print_json(views.to_json(page))
        return
    print_schedules(page.schedules)
    if page.cursor:
        note(f"more schedules may follow: continue with kvctl workflows schedules list --cursor {page.cursor}")


async def _report(target: Target, client: Client, schedule: views.ScheduleInfo) -> None:
    print_outcome(target, views.to_json(schedule), schedule_state(schedule))
    await _warn_without_worker(target, client, schedule)


async def _warn_without_worker(target: Target, client: Client, schedule: views.ScheduleInfo) -> None:
    if not target.json and not schedule.paused:
        with suppress(KVError):  # the command itself has succeeded
            await warn_unserved(client, schedule.workflow)
