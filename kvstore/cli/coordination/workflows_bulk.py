"""`kvctl workflows retry|cancel` with a filter: selects the runs, asks for confirmation, and changes each.

Invariant: only listed runs change, and each only if it is still the same run and still matches.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from kvstore.base.errors import Code, KVError
from kvstore.base.text import counted, visible
from kvstore.cli.confirm import confirm
from kvstore.cli.coordination.workflows_shared import failure_of
from kvstore.cli.records import readable
from kvstore.cli.render import note, print_json, print_table
from kvstore.cli.target import Target
from kvstore.remote import failure
from kvstore.runs import queries
from kvstore.runs.errors import RunNotFound
from kvstore.runs.records import Run

if TYPE_CHECKING:
    from kvstore.client import Client

SELECTED_MAX = 100_000  # bounds the command's memory
PARALLEL = 16
PREVIEW_RUNS = 20
_OF_ONE_RUN = (Code.CONFLICT, Code.INVALID, Code.TOO_LARGE)  # any other error would recur for every run


@dataclass(frozen=True)
class Selection:
    status: str | None
    name: str | None
    tags: dict[str, str]
    dry_run: bool
    yes: bool

    def check(self, run_id: str | None, statuses: Collection[str]) -> None:
        """Raises UsageError. `statuses` are those to which the command applies."""
        filtered = self.status is not None or self.name is not None or bool(self.tags)
        if filtered == (run_id is not None):
            raise click.UsageError("pass either a run's ID, or a filter: --status, --name or --tag")
        if self.dry_run and not filtered:
            raise click.UsageError("--dry-run needs a filter instead of an ID")
        if self.name == "":
            raise click.UsageError("--name cannot be empty")
        if self.status is not None and self.status not in statuses:
            raise click.UsageError(f"--status must be one of {', '.join(statuses)}")
        if filtered and not (self.yes or self.dry_run or sys.stdin.isatty()):
            raise click.UsageError("there is no terminal to confirm on: check with --dry-run, and then pass --yes")


class Action(NamedTuple):
    question: str
    done: str
    statuses: Collection[str]
    apply: Callable[[str, Callable[[Run], None]], Awaitable[object]]  # takes an id, and a check of its record


@dataclass(slots=True)
class _Row:
    id: str
    name: str
    status: str
    created_at: float
    outcome: str = "not attempted"
    error: str | None = None


class _Changed(Exception):
    """The run no longer matches."""


async def change_runs(target: Target, client: Client, selection: Selection, action: Action) -> None:
    statuses = action.statuses if selection.status is None else (selection.status,)
    rows = await _select(client, selection, statuses)
    if selection.dry_run or not rows:
        if target.json:
            _print_document(rows, selection)
        else:
            table = [(readable(row.id.encode()), readable(row.name.encode()), row.status) for row in rows]
            print_table(("ID", "WORKFLOW", "STATUS"), table, empty="no runs match")
        return
    if not selection.yes:
        for row in rows[:PREVIEW_RUNS]:
            note(f"{readable(row.id.encode())}  {readable(row.name.encode())}  {row.status}")
        if len(rows) > PREVIEW_RUNS:
            note(f"and {len(rows) - PREVIEW_RUNS:,} more, which --dry-run lists")
        await confirm(action.question.format(counted(len(rows), "run")))
    errors: list[KVError] = []
    try:
        for start in range(0, len(rows), PARALLEL):
            batch = rows[start : start + PARALLEL]
            errors += filter(None, await asyncio.gather(*(_change(client, row, statuses, action) for row in batch)))
            for row in () if target.json else batch:
                click.echo(
                    visible(f"{readable(row.id.encode())}: {row.outcome}" + (f": {row.error}" if row.error else ""))
                )
            if any(error.code not in _OF_ONE_RUN for error in errors[-PARALLEL:]):
                break
    finally:
        if target.json:
            _print_document(rows, selection)
    summary = ", ".join(f"{count:,} {outcome}" for outcome, count in Counter(row.outcome for row in rows).items())
    if errors:
        failed = failure_of(max(errors, key=lambda one: (not one.definite, one.code not in _OF_ONE_RUN)))
        failed.message = summary
        raise failed
    if not target.json:
        note(summary)


async def _select(client: Client, selection: Selection, statuses: Collection[str]) -> list[_Row]:
    """Oldest first, so that a parent comes before the children that its retry or cancellation covers."""
    rows: list[_Row] = []
    async for page in queries.pages(client, status=selection.status, name=selection.name, tags=selection.tags):
        rows += [_Row(run.id, run.name, run.status, run.created_at) for run in page.runs if run.status in statuses]
        if len(rows) > SELECTED_MAX:
            message = f"more than {SELECTED_MAX:,} runs match"
            raise failure.CommandFailed("TOO_LARGE", message, hint="Add --status, --name or --tag")
    return rows[::-1]


async def _change(client: Client, row: _Row, statuses: Collection[str], action: Action) -> KVError | None:
    def check(run: Run) -> None:
        if (run.name, client.time_corrections.real(run.created_at) / 1000) != (row.name, row.created_at):
            raise _Changed("another run now has this id")
        if run.status not in statuses:
            raise _Changed(f"it is now {run.status}")

    row.outcome = "unknown"  # if the command is interrupted
    try:
        await action.apply(row.id, check)
    except (_Changed, RunNotFound) as reason:
        row.outcome, row.error = "skipped", str(reason)
    except KVError as error:
        row.outcome, row.error = "refused" if error.definite else "unknown", error.message
        return error
    else:
        row.outcome = action.done
    return None


def _print_document(rows: list[_Row], selection: Selection) -> None:
    runs: list[dict[str, Any]] = [
        {"id": row.id, "name": row.name, "status": row.status, "outcome": row.outcome, "error": row.error}
        for row in rows
    ]
    print_json({"dry_run": selection.dry_run, "runs": runs})
