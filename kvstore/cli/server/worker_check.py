"""`kvstore worker --check`: prints which unfinished runs the code cannot continue."""

from dataclasses import asdict

import click

from kvstore.base.errors import KVError
from kvstore.base.text import counted, visible
from kvstore.cli.render import print_json, warn
from kvstore.client import Client
from kvstore.remote import failure
from kvstore.workflows import RunProblem, Worker

_VERDICTS = {
    "pause": "would pause",
    "fail": "would fail",
    "missing": "would not run",
    "reject": "would reject a signal",
    "swap": "would swap results",
    "breach": "goes on unchecked",
}


async def check_deployment(kv: Client, worker: Worker[Client], *, as_json: bool, is_shared: bool) -> None:
    """`is_shared` says that the worker has several keyspaces. Raises CommandFailed."""

    def print_problem(problem: RunProblem) -> None:
        where = f"{problem.keyspace}: " if is_shared else ""
        click.echo(visible(f"{where}{problem.id} ({problem.name}) {_VERDICTS[problem.kind]}: {problem.reason}"))

    try:
        async with kv:
            report = await worker.check(None if as_json else print_problem)
    except KVError as error:
        raise failure.from_error(error, reading=True) from None
    if as_json:
        counts = {"ok": report.ok, "checked": report.checked, "problem_count": report.problem_count}
        listed = {"problems": list(map(asdict, report.problems)), "breaches": list(map(asdict, report.breaches))}
        others = {"unserved": dict(report.unserved), "need_codec": report.need_codec}
        print_json({**counts, **listed, **others, "keyspaces": report.keyspaces, "unread": report.unread})
    else:
        for breach in report.breaches:
            print_problem(breach)
        for name in report.need_codec:
            warn(f"workflow {name!r} takes or returns a secret, which needs --codec")
        for name, count in sorted(report.unserved.items()):
            warn(f"skipped {counted(count, 'run')} of workflow {name!r}, which this code does not define")
        for name, reason in report.unread.items():
            click.echo(visible(f"{name} was not checked: {reason}"))
    checked = counted(report.checked, "unfinished run")
    if is_shared:
        checked += f" in {counted(len(report.keyspaces), 'keyspace')}"
    if report.problem_count:
        raise failure.CommandFailed("CHECK_FAILED", f"{report.problem_count:,} of {checked} cannot continue")
    if report.unread:
        unread = f"the runs of {counted(len(report.unread), 'keyspace')} cannot be read"
        raise failure.CommandFailed("CHECK_FAILED", f"{unread}; {checked} can continue")
    if not as_json:
        strictly = (
            f", but {len(report.breaches):,} would differ or pause as new, strict runs" if report.breaches else ""
        )
        click.echo(f"checked {checked}: no problems{strictly}")
