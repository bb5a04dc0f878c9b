"""`kvctl recover`: offline recovery from permanent quorum loss, in three steps: survey, plan and apply.

Invariant: only `apply` without --dry-run modifies a data directory, and only after confirmation.
"""

import os
import random
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click
import msgspec

from kvstore.base.decoding import decode_text
from kvstore.base.ids import recovered_id
from kvstore.base.limits import MIB
from kvstore.cli.confirm import confirm
from kvstore.cli.render import note, print_json, warn
from kvstore.cli.target import Target, kvctl_command
from kvstore.cli.text_input import read_bounded
from kvstore.remote.failure import CommandFailed
from kvstore.server.recovery.carry_out import carry_out, check_plan
from kvstore.server.recovery.findings import Finding, read_report, report_paths, time_text
from kvstore.server.recovery.inspection import inspected_node
from kvstore.server.recovery.plan import Fate, NoPlan, RecoveryPlan, ShardPlan, make_plan
from kvstore.server.recovery.survey import FORMAT, NodeSurvey, NotUsable, StoppedNode, stopped_node, survey
from kvstore.system.private_files import create_private

WARNING = """\
WARNING: this recovery bypasses the quorum and can lose data.
- Writes stored only on the lost nodes are gone, even if they were acknowledged.
- Writes that were never acknowledged may have taken effect.
- Retries of earlier writes may be rejected, or applied twice if their stored results were lost.
- Wipe the nodes that are not in the plan: they must never restart with their old data. The new cluster rejects
  them, but clients that reach them would read stale data.
If you have a recent backup, kvctl restore into a new cluster is safer."""

FILE_BYTES_MAX = 256 * MIB
SHOWN_MAX = 20  # findings of each kind in a summary


@click.group(short_help="Recover offline from permanent quorum loss.")
def recover() -> None:
    """Recover offline from permanent quorum loss, using the surviving nodes' data.

    \b
    1. Stop all surviving nodes, and be sure that the lost ones will not come back.
    2. On each survivor:   kvctl recover survey DIR --out n1.json
    3. On any machine:     kvctl recover plan n1.json n4.json --out plan.json
    4. On each survivor:   kvctl recover apply DIR --plan plan.json --dry-run, then without --dry-run
    5. Start the survivors, then new nodes with --join; kvctl node remove the lost ones.
    6. On any survivor:    kvctl recover report DIR, and check what could not be repaired.
    """


def _read[Read: (NodeSurvey, RecoveryPlan)](path: Path, kind: type[Read]) -> Read:
    try:
        found = msgspec.json.decode(decode_text(read_bounded(path, FILE_BYTES_MAX)), type=kind)
    except OSError as error:
        raise CommandFailed("BAD_INPUT", f"{path}: {error.strerror}") from None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise CommandFailed("BAD_INPUT", f"{path}: {error}") from None
    if found.format != FORMAT:
        raise CommandFailed("BAD_INPUT", f"{path} has format {found.format}; this program reads {FORMAT}")
    return found


def _write(path: Path, document: RecoveryPlan | NodeSurvey) -> None:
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
    """Read all of a stopped node's replicas, and describe them as JSON."""
    try:
        async with inspected_node(directory, warn) as node:
            found = survey(node)
    except NotUsable as error:
        raise CommandFailed("REFUSED", str(error)) from None
    for replica in found.replicas:
        if replica.corrupt:
            warn(f"this replica of shard {replica.group} is damaged and cannot be kept: {replica.why}")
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
        read = [_read(path, NodeSurvey) for path in surveys]
        plan = make_plan(read, new_cluster=recovered_id(read[0].cluster, random.SystemRandom()))
    except NoPlan as error:
        for reason in error.reasons:
            note(reason)
        hint = "add the survey of any other node that has the shard, or restore a backup with kvctl restore"
        raise CommandFailed("REFUSED", f"cannot plan a recovery: {error.reasons[0]}", hint=hint) from None
    _write(out, plan)
    if target.json:
        click.echo(msgspec.json.encode(plan).decode())
    else:
        _print_summary(plan, plan.shards)
    note(WARNING)


def _print_summary(plan: RecoveryPlan, shards: Sequence[ShardPlan]) -> None:
    kept = sum(1 for shard in shards if not shard.keeper)
    click.echo(f"cluster {plan.cluster} becomes {plan.new_cluster}, on {', '.join(sorted(plan.nodes.values()))}")
    if kept:
        click.echo(f"{kept} shards still have a quorum and are unchanged")
    for shard in shards:
        if shard.keeper:
            click.echo(_line(plan, shard))
        for node, why in sorted(shard.corrupt.items()):
            outcome = "dropped" if shard.keeper else "rebuilt once the node finds the damage"
            click.echo(f"shard {shard.group}: the replica on {plan.nodes[node]} is DAMAGED, and is {outcome}: {why}")
    _print_findings(plan.findings, SHOWN_MAX)


def _print_findings(findings: Sequence[Finding], limit: int) -> None:
    counts: Counter[tuple[str, bool]] = Counter()
    for one in findings:
        counts[one.kind, one.repaired] += 1
        if counts[one.kind, one.repaired] <= limit:
            where = f"keyspace {one.keyspace}: " if one.keyspace else ""
            click.echo(f"{'repaired' if one.repaired else 'CHECK'}: {where}{one.message}")
    if hidden := sum(max(0, count - limit) for count in counts.values()):
        click.echo(f"{hidden:,} more findings are in the plan file")
    unrepaired = sum(not one.repaired for one in findings)
    click.echo(f"references between shards: {len(findings) - unrepaired:,} repaired, {unrepaired:,} to check")


def _line(plan: RecoveryPlan, shard: ShardPlan) -> str:
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(shard.stamp / 1_000)) if shard.stamp else "never"
    line = f"shard {shard.group}: recovers from {plan.nodes[shard.keeper]} alone; last flushed write {when}"
    if shard.kept_stamp:
        line += f"; keeps its writes up to revision {shard.kept_revision} ({time_text(shard.kept_stamp)})"
    if shard.unsure:
        line += f"; {shard.unsure} entries that may never have been acknowledged take effect"
    if shard.cut:
        line += f"; {shard.cut} entries after a possibly uncommitted shard change are DISCARDED"
    if shard.missed:
        line += f"; {shard.missed} committed entries that only damaged replicas have are LOST"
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
    plan = _read(plan_file, RecoveryPlan)
    try:
        if dry_run or not yes:
            async with inspected_node(directory, warn) as node:
                _print_part(target, plan, node)
                check_plan(node, plan)
            if dry_run:
                note(f"nothing was changed in {directory}")
                return
            await confirm(f"Irreversibly modify {directory}?")
        async with stopped_node(directory) as node:
            if yes:
                _print_part(target, plan, node)
            changed = await carry_out(node, plan)
    except NotUsable as error:
        raise CommandFailed("REFUSED", str(error)) from None
    done = f"{directory}: {len(changed)} shards changed; start the node once all survivors have applied the plan"
    click.echo(done, err=target.json)


def _print_part(target: Target, plan: RecoveryPlan, node: StoppedNode) -> None:
    """The shards of the plan that concern this node."""
    own = [shard for shard in plan.shards if node.identity.node in shard.fates]
    if target.json:
        print_json(msgspec.to_builtins(msgspec.structs.replace(plan, shards=tuple(own))))
    else:
        _print_summary(plan, own)
    note(WARNING)


@recover.command("report")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@kvctl_command
async def report_command(target: Target, directory: Path) -> None:
    """Show what recoveries repaired and what is left to check. The node may be running."""
    if not os.access(directory / "FORMAT", os.R_OK):
        raise CommandFailed("BAD_INPUT", f"{directory} is not a kvstore data directory that this user can read")
    reports = {}
    for path in report_paths(directory):
        try:
            reports[path] = read_report(path)
        except (OSError, msgspec.MsgspecError) as error:
            raise CommandFailed("BAD_INPUT", f"{path}: {error}") from None
    if target.json:
        print_json(msgspec.to_builtins(list(reports.values())))
        return
    for path, report in reports.items():
        click.echo(f"{path}:")
        _print_findings(report.findings, len(report.findings))
    if reports:
        note("when all is checked, remove the file on every survivor")
    else:
        note(f"{directory} has no recovery report: a recovery writes one only if it has findings")
