"""Prints workflow runs and schedules as text. Every stored string is escaped before it reaches the terminal."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

import click

from kvstore.base.text import duration_text, visible
from kvstore.cli.records import readable
from kvstore.cli.render import note, print_table, to_json, warn
from kvstore.runs import views
from kvstore.runs.limits import TIME_MAX
from kvstore.runs.records import Failure

CELL_CHARACTERS_MAX = 80


def print_runs(runs: list[views.RunInfo]) -> None:
    rows = [
        (
            readable(run.id.encode()),
            readable(run.name.encode()),
            run.status,
            _time(run.created_at),
            _duration(run.created_at, run.finished_at),
            _cell(_error(run.error) or _activity(run)),
        )
        for run in runs
    ]
    print_table(("ID", "WORKFLOW", "STATUS", "STARTED", ">DURATION", "DETAIL"), rows, empty="no runs")


def print_run(run: views.RunDetail) -> None:
    fields = {
        "id": run.id,
        "workflow": run.name if run.version is None else f"{run.name} (version {run.version})",
        "status": run.status + (" (cancellation requested)" if run.cancel_requested and not run.finished_at else ""),
        "waiting for": _waiting_for(run),
        "slots held": ", ".join(run.slot_holders),
        "priority": run.priority,
        "worker": run.worker,
        "parent": run.parent,
        "forked from": run.forked_from,
        "forked to": run.forked_to,
        "tags": ", ".join(f"{name}={value}" for name, value in run.tags.items()),
        "generation": run.generation,
        "started": _time(run.created_at),
        "wakes": _time(run.due_at) if run.status == "waiting" or run.waiting_for else "",
        "finished": _time(run.finished_at),
        "expires": _time(run.expires_at),
        "retries": run.retries,
        "input": _json(run.input),
        "result": _json(run.result) if run.status == "completed" else "",
        "error": _error(run.error),
    }
    _print_fields(fields)
    if run.published:
        click.echo()
        print_table(("PUBLISHED", "VALUE"), [(visible(name), _cell(_json(one))) for name, one in run.published.items()])
    if run.streams:
        click.echo()
        print_table(("STREAM", ">EVENTS"), [(visible(name), length) for name, length in run.streams.items()])
    if run.timeline:
        click.echo()
        headings = ("KIND", "NAME", "STATUS", "STARTED", ">DURATION", ">ATTEMPTS", "POSITION", "DETAIL")
        print_table(headings, map(_row, run.timeline))
    if run.signals:
        click.echo()
        rows = [
            (
                visible(one.name),
                _time(one.sent_at),
                "rejected" if one.rejected else one.consumed,
                _cell(_json(one.value)),
            )
            for one in run.signals
        ]
        print_table(("SIGNAL", "SENT", "CONSUMED", "VALUE"), rows)
        for one in run.signals:
            if one.rejected:
                click.echo(visible(f"rejected (sent {_time(one.sent_at)}): {one.rejected}"))
    if run.error and run.error.traceback:
        click.echo("\n" + "\n".join(map(visible, run.error.traceback.rstrip().split("\n"))))
    if run.cancel_requested and run.status == "running" and run.waiting_for:
        note("the cancellation awaits that work: kvctl workflows cancel ID --force gives it up")
    elif run.stop_asked_at:
        note("the run waits for that step to stop: kvctl workflows cancel ID --force gives it up and ends the run")
    if run.truncated:
        warn("some entries are not shown, because the run is very large or damaged")


def print_line(value: Any) -> None:
    """One line of JSON, also on a terminal."""
    click.echo(_json(value))


def print_schedules(schedules: list[views.ScheduleInfo]) -> None:
    rows = [
        (
            readable(one.name.encode()),
            readable(one.workflow.encode()),
            _cell(one.cron),
            _cell(one.timezone),
            "paused" if one.paused else _time(one.next_tick),
            _time(one.last_tick),
        )
        for one in schedules
    ]
    print_table(("NAME", "WORKFLOW", "CRON", "TIMEZONE", "NEXT", "LAST"), rows, empty="no schedules")


def print_schedule(schedule: views.ScheduleDetail) -> None:
    fields = {
        "name": schedule.name,
        "workflow": schedule.workflow,
        "cron": schedule.cron,
        "time zone": schedule.timezone,
        "overlap": schedule.overlap,
        "priority": schedule.priority,
        "tags": ", ".join(f"{name}={value}" for name, value in schedule.tags.items()),
        "args": _json(schedule.args),
        "status": "paused" if schedule.paused else "active",
        "next tick": _time(schedule.next_tick),
        "last run": schedule.last_run,
        "skipped": schedule.skipped,
        "created": _time(schedule.created_at),
        "updated": _time(schedule.updated_at),
    }
    _print_fields(fields)


def schedule_state(schedule: views.ScheduleInfo) -> str:
    return "paused" if schedule.paused else f"next tick: {_time(schedule.next_tick) or 'none'}"


def _print_fields(fields: Mapping[str, object]) -> None:
    for label, value in fields.items():
        if value:
            click.echo(f"{label:<13}{visible(str(value))}")


def _waiting_for(run: views.RunInfo) -> str:
    asked = f", asked to stop at {_time(run.stop_asked_at)}" if run.stop_asked_at else ""
    return (run.waiting_for or "") + asked


def _activity(run: views.RunInfo) -> str:
    """A running run waits for something only while it is ending, or a step should stop."""
    if run.status == "running" and run.waiting_for:
        return f"{'' if run.stop_asked_at else 'stopping, '}waits for {_waiting_for(run)}"
    return run.waiting_for or ""


def _row(entry: views.TimelineEntry) -> tuple[Any, ...]:
    error = "" if entry.status == "completed" else _error(entry.error)
    return (
        visible(entry.kind),
        visible(entry.name),
        entry.status,
        _time(entry.started_at),
        _duration(entry.started_at, entry.finished_at),
        entry.attempts or None,
        _cell(entry.position),
        visible(entry.child) if entry.child else _cell(error or ("" if entry.result is None else _json(entry.result))),
    )


def _cell(text: str) -> str:
    return visible(text if len(text) <= CELL_CHARACTERS_MAX else text[: CELL_CHARACTERS_MAX - 3] + "...")


def _json(value: Any) -> str:
    return to_json(views.to_json(value)).decode()


def _error(error: Failure | None) -> str:
    return ": ".join(filter(None, (error.type, error.message))) if error else ""


def _time(seconds: float | None) -> str:
    return "" if seconds is None else f"{datetime.fromtimestamp(min(seconds, TIME_MAX / 1000), UTC):%Y-%m-%dT%H:%M:%SZ}"


def _duration(start: float, end: float | None) -> str:
    if end is None:
        return ""
    return duration_text(end - start) if end - start >= 60 else f"{max(end - start, 0):.3f}s"
