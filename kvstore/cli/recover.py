"""`kvctl recover`: offline recovery from permanent quorum loss, in three steps: survey, plan and apply.

Invariant: only `apply` without --dry-run modifies a data directory, and only after confirmation.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import click
import msgspec

from kvstore.base.limits import MIB
from kvstore.base.private_files import create_private
from kvstore.cli.failure import CommandFailed
from kvstore.cli.render import note
from kvstore.cli.target import Target, kvctl_command
from kvstore.cli.text_input import decode_text, read_bounded
from kvstore.recovery.carry_out import carry_out
from kvstore.recovery.plan import Fate, NoPlan, Plan, ShardPlan, make_plan
from kvstore.recovery.survey import FORMAT, NodeSurvey, NotUsable, stopped_node, survey

WARNING = """\
WARNING: this recovery bypasses the quorum and can lose data.
- Writes stored only on the lost nodes are gone, even if they were acknowledged.
- Writes that were never acknowledged may have taken effect.
- A recent transaction that spans shards may be left partly applied.
- Retries of earlier writes may be rejected, or applied twice if their stored results were lost.
- Wipe the nodes that are not in the plan: they must never restart with their old data. The new cluster rejects
  them, but clients that reach them would read stale data.
If you have a recent backup, kvctl restore into a new cluster is safer."""

FILE_BYTES_MAX = 256 * MIB

Read = TypeVar("Read", NodeSurvey, Plan)


@click.group(short_help="Recover offline from permanent quorum loss.")
def recover() -> None:
    """Recover offline from permanent quorum loss, using the surviving nodes' data.

    \b
    1. Stop all surviving nodes, and be sure that the lost ones will not come back.
    2. On each survivor:   kvctl recover survey DIR --out n1.json
    3. On any machine:     kvctl recover plan n1.json n4.json --out plan.json
    4. On each survivor:   kvctl recover apply DIR --plan plan.json --dry-run, then without --dry-run
    5. Start the survivors, then new nodes with --join; kvctl node remove the lost ones.
    """


def _read(path: Path, kind: type[Read]) -> Read:
    try:
        found = msgspec.json.decode(decode_text(read_bounded(path, FILE_BYTES_MAX)), type=kind)
    except OSError as error:
        raise CommandFailed("BAD_INPUT", f"{path}: {error.strerror}") from None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise CommandFailed("BAD_INPUT", f"{path}: {error}") from None
    if found.format != FORMAT:
        raise CommandFailed("BAD_INPUT", f"{path} has format {found.format}; this program reads {FORMAT}")
    return found


def _write(path: Path, document: Plan | NodeSurvey) -> None:
    try:
        with create_private(path) as file:
            file.write(msgspec.json.format(msgspec.json.encode(document), indent=1))
    except OSError as error:
        raise CommandFailed("BAD_INPUT", f"{path}: {error.strerror}") from None


@recover.command("survey")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--out", type=click.Path(path_type=Path), metavar="FILE", help="Write to a private file, not to stdout.")
@kvctl_command
async def survey_command(target: Target, directory: Path, out: Path | None = None) -> None:
    """Describe a stopped node's replicas as JSON."""
    try:
        async with stopped_node(directory) as node:
            found = survey(node)
    except NotUsable as error:
        raise CommandFailed("REFUSED", str(error)) from None
    if out is not None:
        _write(out, found)
        return
    click.echo(msgspec.json.format(msgspec.json.encode(found), indent=1).decode())


@recover.command("plan")
@click.argument("surveys", metavar="SURVEY...", nargs=-1, required=True, type=click.Path(path_type=Path))
@click.option(
    "--out", type=click.Path(path_type=Path), required=True, metavar="FILE", help="File to write the plan to."
)
@kvctl_command
async def plan_command(target: Target, surveys: tuple[Path, ...], out: Path) -> None:
    """Choose the replica to recover each shard from. Pass the surveys of all surviving nodes."""
    try:
        plan = make_plan([_read(path, NodeSurvey) for path in surveys], new_cluster=secrets.token_hex(16))
    except NoPlan as error:
        for reason in error.reasons:
            note(reason)
        raise CommandFailed(
            "REFUSED", f"cannot plan a recovery: {error.reasons[0]}", hint="restore a backup with kvctl restore"
        ) from None
    _write(out, plan)
    if target.json:
        click.echo(msgspec.json.encode(plan).decode())
    else:
        _print_summary(plan, plan.shards)
    note(WARNING)


def _print_summary(plan: Plan, shards: Sequence[ShardPlan]) -> None:
    kept = sum(1 for shard in shards if not shard.keeper)
    click.echo(f"cluster {plan.cluster} becomes {plan.new_cluster}, on {', '.join(sorted(plan.nodes.values()))}")
    if kept:
        click.echo(f"{kept} shards still have a quorum and are unchanged")
    for shard in shards:
        if shard.keeper:
            click.echo(_line(plan, shard))


def _line(plan: Plan, shard: ShardPlan) -> str:
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(shard.stamp / 1_000)) if shard.stamp else "never"
    line = f"shard {shard.group}: recovers from {plan.nodes[shard.keeper]} alone; last flushed write {when}"
    if shard.unsure:
        line += f"; {shard.unsure} entries that may never have been acknowledged take effect"
    if shard.cut:
        line += f"; {shard.cut} entries after a possibly uncommitted shard change are DISCARDED"
    if shard.damaged:
        line += "; this replica HAS LOST log records"
    dropped = [plan.nodes[node] for node, fate in sorted(shard.fates.items()) if fate is Fate.DROP]
    return line + (f"; dropped on {', '.join(dropped)}" if dropped else "")


@recover.command("apply")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--plan", "plan_file", type=click.Path(path_type=Path), required=True, metavar="FILE")
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@kvctl_command
async def apply_command(target: Target, directory: Path, plan_file: Path, dry_run: bool, yes: bool) -> None:
    """Apply the plan to one survivor's data directory. Rerun the command if it is interrupted."""
    plan = _read(plan_file, Plan)
    try:
        async with stopped_node(directory) as node:
            own = [shard for shard in plan.shards if node.identity.node in shard.fates]
            _print_summary(plan, own)
            note(WARNING)
            if dry_run:
                note(f"nothing was changed in {directory}")
                return
            if not yes:
                click.confirm(f"Irreversibly modify {directory}?", abort=True, err=True)
            changed = await carry_out(node, plan)
    except NotUsable as error:
        raise CommandFailed("REFUSED", str(error)) from None
    click.echo(f"{directory}: {len(changed)} shards changed; start the node once all survivors have applied the plan")
