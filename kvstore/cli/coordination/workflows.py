"""`kvctl workflows`: starts, inspects and controls workflow runs."""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.errors import KVError
from kvstore.base.text import visible
from kvstore.cli.confirm import confirm
from kvstore.cli.coordination.workflows_bulk import Action, Selection, change_runs
from kvstore.cli.coordination.workflows_schedules import schedules
from kvstore.cli.coordination.workflows_shared import (
    connect,
    exact_value,
    parse_json,
    print_outcome,
    tag_option,
    warn_unserved,
)
from kvstore.cli.coordination.workflows_text import print_line, print_run, print_runs
from kvstore.cli.durations import parse_delay
from kvstore.cli.listing import limit_option
from kvstore.cli.records import print_value
from kvstore.cli.render import note, print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote.failure import CommandFailed
from kvstore.runs import control, queries, store, views
from kvstore.runs.records import FINISHED, STATUSES

if TYPE_CHECKING:
    from kvstore.client import Client

id_argument = click.argument("run_id", metavar="ID")
FORCE_GIVES_UP = (
    "This gives up steps in progress, children, shields and cleanup. "
    "What those steps do is not undone, and a compensation that fails is not repeated."
)


def selection_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option("--yes", is_flag=True, help="Skip the confirmation prompt."),
        click.option("--dry-run", is_flag=True, help="List the matching runs, and change nothing."),
        tag_option("Instead of ID: runs with this tag."),
        click.option("--name", metavar="NAME", help="Instead of ID: runs of this workflow."),
        click.option("--status", metavar="STATUS", help="Instead of ID: runs with this status."),
        click.argument("run_id", metavar="[ID]", required=False),
    ):
        command = option(command)
    return command


@click.group(
    epilog='\b\nExample:\n  kvctl workflows start order --id order-17 --input \'{"item": "book"}\'\n'
    "  kvctl workflows signal order-17 approved --input true\n  kvctl workflows show order-17 --wait"
)
def workflows() -> None:
    """Start, inspect and control workflow runs.

    `kvstore worker MODULE` executes them.
    """


workflows.add_command(schedules)


@workflows.command()
@click.argument("name")
@click.option("--id", "run_id", metavar="ID", help="If this run exists, nothing changes. [default: random]")
@click.option("--input", "arguments", metavar="JSON", type=parse_json, help="The workflow's one argument.")
@click.option("--priority", type=int, default=0, show_default=True, help="Runs with a higher one go first.")
@click.option("--delay", type=parse_delay, metavar="TIME", help="Begin after TIME, such as 30, 30s or 5m.")
@tag_option("A tag by which to list the run.")
@click.option("--reuse-id", is_flag=True, help="If the run with this --id has finished, replace it.")
@kvctl_command
async def start(target: Target, name: str, run_id: str | None, arguments: list[Any] | None, **options: Any) -> None:
    """Start a run of the workflow NAME, and print its id.

    Exits with 4 if the id was used for another workflow or another input.
    """
    if options["reuse_id"] and run_id is None:
        raise click.UsageError("--reuse-id needs --id")
    async with connect(target) as (client, runs):
        run_id = await runs.start(name, *arguments or (), id=run_id, **options)
        if target.json:
            print_json({"id": run_id, "name": name})
        else:
            print_value(run_id.encode())
        await _warn_without_worker(target, client, run_id)


@workflows.command("list")
@click.option("--status", type=click.Choice(STATUSES), help="Only runs with this status.")
@click.option("--name", metavar="NAME", help="Only runs of this workflow.")
@tag_option("Only runs with this tag.")
@limit_option("runs", 100, None)
@click.option("--cursor", metavar="CURSOR", help="Continue an earlier list.")
@kvctl_command
async def list_runs(
    target: Target, status: str | None, name: str | None, tags: dict[str, str], limit: int | None, cursor: str | None
) -> None:
    """List runs, newest first."""
    from kvstore.workflows.client import collect

    async with connect(target) as (client, _):
        page = await collect(client, status, name, limit, cursor, tags)
    if target.json:
        print_json(views.to_json(page))
        return
    print_runs(page.runs)
    if page.cursor:
        note(f"more runs may follow: continue with --cursor {page.cursor}")


@workflows.command()
@id_argument
@click.option("--wait", "waits", is_flag=True, help="Wait until the run finishes or pauses, or for --timeout if given.")
@kvctl_command
async def show(target: Target, run_id: str, waits: bool) -> None:
    """Print a run's status, result and timeline.

    Exits with 3 if the run does not exist. With --wait, exits with 1 unless the run completed.
    """
    from kvstore.workflows.outcomes import wait

    async with connect(target) as (client, _):
        ending, created_at = None, (await store.require(client, run_id)).run.created_at if waits else None
        run = await queries.describe(client, run_id, decode=exact_value, created_at=created_at)
        await _warn_without_worker(target, client, run_id, waits=waits)
        if waits:
            with suppress(TimeoutError):
                ending = await wait(client, run_id, target.timeout, created_at=created_at)
            run = await queries.describe(client, run_id, decode=exact_value, ending=ending, created_at=created_at)
    if target.json:
        print_json(views.to_json(run))
    else:
        print_run(run)
    if waits and run.status != "completed":
        raise CommandFailed("NOT_COMPLETED", f"the status of run {run_id!r} is {run.status}")


@workflows.command()
@id_argument
@click.argument("name")
@click.option("--after", type=click.IntRange(min=0), default=0, metavar="POSITION", help="Resume after this event.")
@kvctl_command
async def stream(target: Target, run_id: str, name: str, after: int) -> None:
    """Print the values that a run emits under NAME, as a line of JSON each, until it finishes or pauses.

    It skips the values of attempts that did not complete, and exits with 1 if it has printed one. With --output json,
    each line is an event with its position: replaced values are included, and a retry event says which they are.

    --timeout, if given, limits each wait. Exits with 3 if the run does not exist, and with 1 unless it completed.
    """
    from kvstore.workflows.errors import RunError, StreamReplaced
    from kvstore.workflows.streams import RunStream

    async with connect(target) as (client, _):
        created_at = (await store.require(client, run_id)).run.created_at
        await _warn_without_worker(target, client, run_id, waits=True)
        async with RunStream(client, run_id, name, after, target.timeout, exact_value, created_at=created_at) as values:
            try:
                async for one in values.events() if target.json else values:
                    print_line(one)
            except StreamReplaced as error:
                raise CommandFailed("NOT_COMPLETED", visible(str(error))) from None
            except (RunError, TimeoutError) as error:
                problem = f"{error} (resume with --after {values.position})"
                raise CommandFailed("NOT_COMPLETED", visible(problem)) from None


@workflows.command()
@id_argument
@click.argument("name")
@click.option("--input", "--value", "value", metavar="JSON", type=parse_json, help="The value. [default: null]")
@click.option("--signal-id", metavar="ID", help="The run ignores further signals with this id.")
@click.option("--start", metavar="WORKFLOW", help="If the run does not exist, start it together with the signal.")
@click.option("--start-input", metavar="JSON", type=parse_json, help="That workflow's one argument.")
@click.option("--reuse-id", is_flag=True, help="With --start: if the run has finished, replace it.")
@kvctl_command
async def signal(
    target: Target,
    run_id: str,
    name: str,
    value: list[Any] | None,
    signal_id: str | None,
    start: str | None,
    start_input: list[Any] | None,
    reuse_id: bool,
) -> None:
    """Send the signal NAME, which is kept until the run waits for it.

    Exits with 4 if the run has finished. If the value does not fit the type that the run waits for, the run rejects
    the signal and keeps waiting: `show` prints the reason.
    """
    if (start_input or reuse_id) and start is None:
        raise click.UsageError(f"{'--start-input' if start_input else '--reuse-id'} needs --start")
    new = None if start is None else (start, *(start_input or ()))
    async with connect(target) as (client, runs):
        sent = await runs.signal(
            run_id, name, value[0] if value else None, signal_id=signal_id, start=new, reuse_id=reuse_id
        )
        print_outcome(target, {"id": run_id, "sent": sent}, "sent" if sent else "already sent")
        await _warn_without_worker(target, client, run_id)


@workflows.command()
@selection_options
@click.option("--force", is_flag=True, help="Do not await steps or cleanup, and end a run that cannot be undone.")
@kvctl_command
async def cancel(target: Target, run_id: str | None, force: bool, **options: Any) -> None:
    """Ask a run to stop and to run its compensations. Succeeds even if it has already finished.

    The run awaits its steps in progress, which `show` names, and pauses if it cannot be undone. Repeating the command
    changes nothing. On a terminal, --force asks for confirmation.

    With filters, this applies to each unfinished run that matches them all.
    """
    selection, statuses = Selection(**options), [one for one in STATUSES if one not in FINISHED]
    selection.check(run_id, statuses)
    async with connect(target) as (client, runs):
        if run_id is None:

            async def apply(one: str, check: control.Check) -> None:
                await control.cancel(client, one, now=int(client.time() * 1000), force=force, check=check)

            question = f"{FORCE_GIVES_UP} Force {{}} to end?" if force else "Cancel {}, and run their compensations?"
            return await change_runs(target, client, selection, Action(question, "requested", statuses, apply))
        if force and not selection.yes and sys.stdin.isatty():
            await confirm(f"{FORCE_GIVES_UP} Force run {run_id!r} to end?")
        asked = await runs.cancel(run_id, force=force)
        done = "forced cancellation requested" if force else "cancellation requested"
        print_outcome(target, {"id": run_id, "requested": asked}, done if asked else "already finished")
        await _warn_without_worker(target, client, run_id)


@workflows.command()
@selection_options
@click.option(
    "--force",
    is_flag=True,
    help="Discard the results of cleanup steps, replace rolled-back children, and undo with the original arguments.",
)
@kvctl_command
async def retry(target: Target, run_id: str | None, force: bool, **options: Any) -> None:
    """Continue a failed or paused run, without repeating completed steps.

    A run that paused during its rollback repeats the compensations that did not complete. Exits with 4 if the run has
    another status, if it was rolled back, or if cleanup steps ran after its failure.

    With filters, this applies to each failed or paused run that matches them all, and continues past refusals.
    """
    selection, statuses = Selection(**options), ("failed", "paused")
    selection.check(run_id, statuses)
    async with connect(target) as (client, runs):
        if run_id is None:

            async def apply(one: str, check: control.Check) -> None:
                await control.retry(client, one, now=int(client.time() * 1000), force=force, check=check)

            return await change_runs(target, client, selection, Action("Retry {}?", "retried", statuses, apply))
        await runs.retry(run_id, force=force)
        print_outcome(target, {"id": run_id, "retried": True}, "retrying")
        await _warn_without_worker(target, client, run_id)


@workflows.command()
@id_argument
@click.option("--from-step", required=True, metavar="STEP", help="A step's name, if it is unique, or its position.")
@click.option("--id", "fork_id", metavar="ID", help="If this fork exists, nothing changes. [default: random]")
@click.option(
    "--workflow-version", "version", type=click.IntRange(min=0), metavar="N", help="[default: that of the run]"
)
@click.option("--force", is_flag=True, help="Fork although work may be repeated, or may never be undone.")
@kvctl_command
async def fork(target: Target, run_id: str, **options: Any) -> None:
    """Start a new run with the results that this one had before a step, and print its id.

    A paused run ends, and the fork takes over its compensations. Any other fork pauses rather than run them.

    Exits with 4 if the run is neither finished nor paused, or if the fork needs --force.
    """
    async with connect(target) as (client, runs):
        fork_id = await runs.fork(run_id, **options)
        if target.json:
            print_json({"id": fork_id, "forked_from": run_id})
        else:
            print_value(fork_id.encode())
        await _warn_without_worker(target, client, fork_id)


@workflows.command()
@id_argument
@click.option("--force", is_flag=True, help="Also delete an unfinished or damaged run, without compensation.")
@kvctl_command
async def delete(target: Target, run_id: str, force: bool) -> None:
    """Delete a finished run. Succeeds even if it does not exist.

    Exits with 4 if the run has not finished.
    """
    async with connect(target) as (_, runs):
        deleted = await runs.delete(run_id, force=force)
    print_outcome(target, {"id": run_id, "deleted": deleted}, "deleted" if deleted else "nothing to delete")


async def _warn_without_worker(target: Target, client: Client, run_id: str, *, waits: bool = False) -> None:
    """A command that `waits` may never end without a worker, so it also warns beside JSON, and of a running run."""
    if target.json and not waits:
        return
    with suppress(KVError):  # the command itself has succeeded
        run = (await store.require(client, run_id)).run
        if run.status not in ("pending", "waiting") and not (waits and run.status == "running"):
            return
        await warn_unserved(client, run.name)
