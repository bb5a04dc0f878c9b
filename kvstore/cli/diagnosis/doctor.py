"""`kvctl doctor`: reports problems, their impact and next steps. It changes nothing. The checks are in doctor_*.

`diagnose` is a pure function of the gathered evidence; `kvctl top` also calls it on every status update. The exit code
is 0 if there are only remarks, and 1 if there is a problem, a check was skipped or no node answers.

Invariant: doctor exits with 0 only if the verdict is healthy, whatever the checks find.
Invariant: every node alert has a check (tests/cli/test_doctor_coverage), and a check that could not run is named.
Invariant: replicas are counted over `Evidence.groups`, which includes the meta group.
"""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from textwrap import indent

import click

from kvstore.base.documents.verdict import Verdict, VerdictState
from kvstore.base.text import counted
from kvstore.cli.diagnosis import (
    doctor_availability,
    doctor_backups,
    doctor_capacity,
    doctor_damage,
    doctor_health,
    doctor_recent,
    doctor_refusals,
    doctor_replicas,
    doctor_setup,
    doctor_workflows,
)
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING, Evidence, Finding, Skipped, gather
from kvstore.cli.render import print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure

MARKS = {BAD: ("✗", "red"), WARNING: ("!", "yellow"), REMARK: ("·", "blue")}
ALIKE_SHOWN_MAX = 3  # keyspaces whose findings of one kind are each shown in full
ALIKE_NAMED_MAX = 20


@click.command(epilog="\b\nExamples:\n  kvctl doctor\n  kvctl doctor -o json | jq '.[] | select(.level == \"bad\")'")
@click.option("--allow-skipped", is_flag=True, help="Report skipped checks as remarks, which keep exit code 0.")
@kvctl_command
async def doctor(target: Target, allow_skipped: bool) -> None:
    """Diagnose problems and suggest next steps.

    Shows the cluster's verdict, and checks every condition that has a node alert or refuses requests: quorums,
    replicas, full or damaged disks, clocks, overload, certificates, credentials, archives and the keyspaces' limits. It
    also looks for paused and overdue workflow runs in every keyspace whose runs the caller may read; --keyspace narrows
    that to a name, or a pattern such as 'tenant-*'. Exits with 0 if the cluster is healthy and every check ran and
    found no problem, or else 1. Remarks, such as missing protections, do not change that.
    """
    evidence = await gather(target)
    if allow_skipped:
        evidence.skipped = [replace(one, accepted=True) for one in evidence.skipped]
    findings = [*_unless_healthy(evidence.observed.verdict), *diagnose(evidence)]
    findings.sort(key=_severity)
    if target.json:
        print_json([asdict(finding) for finding in findings])
    else:
        _show(evidence, findings)
    if any(finding.level != REMARK for finding in findings):
        sys.exit(failure.FAILED)


# -- checks


def diagnose(evidence: Evidence) -> list[Finding]:
    """Run all checks and return the findings, most severe first."""
    checks = (
        doctor_availability.quorums,
        doctor_availability.without_replicas,
        doctor_damage.quorums,
        doctor_availability.leaders,
        doctor_availability.cut_off,
        doctor_availability.nodes_down,
        doctor_availability.late_nodes,
        doctor_capacity.disk_space,
        doctor_damage.unrepaired,
        doctor_damage.repaired,
        doctor_damage.scrubs,
        doctor_replicas.inconsistent,
        doctor_replicas.recovery,
        doctor_replicas.other_histories,
        doctor_replicas.ailing_replicas,
        doctor_replicas.missing_replicas,
        doctor_replicas.lagging_replicas,
        doctor_replicas.apply_lag,
        doctor_health.records,
        doctor_health.memory,
        doctor_health.clocks,
        doctor_health.store_time,
        doctor_capacity.slow_nodes,
        doctor_capacity.overload,
        doctor_backups.archives,
        doctor_backups.sites,
        doctor_backups.unfinished_restores,
        doctor_refusals.certificates,
        doctor_refusals.credentials,
        doctor_refusals.keyspace_limits,
        doctor_recent.counted_events,
        doctor_recent.leader_changes,
        doctor_recent.restarts,
        doctor_workflows.runs,
        doctor_setup.placement_driver,
        doctor_capacity.key_groups,
        doctor_setup.shared_hosts,
        doctor_setup.host_majorities,
        doctor_setup.zone_majorities,
        doctor_setup.mixed_versions,
        doctor_setup.security,
        doctor_setup.desired_state,
        doctor_setup.stale_endpoints,
        _skipped,
    )
    found = [finding for check in checks for finding in check(evidence)]
    return sorted(found, key=_severity)


def _severity(finding: Finding) -> int:
    return (BAD, WARNING, REMARK).index(finding.level)


def _unless_healthy(verdict: Verdict | None) -> Iterator[Finding]:
    assert verdict is not None, "a survey always ends in one"
    if verdict["state"] != VerdictState.HEALTHY:
        yield Finding(
            check="verdict",
            level=BAD if verdict["state"] == VerdictState.UNAVAILABLE else WARNING,
            what=verdict["text"],
            why="\n".join(one["text"] for one in verdict["reasons"]),
            next=["if it persists: the reasons in docs/health.md"],
        )


def _skipped(evidence: Evidence) -> Iterator[Finding]:
    """One finding for each cause. It is a warning, so that no script takes it for a check that passed."""
    nodes: dict[Skipped, list[str]] = {}
    for one in evidence.skipped:
        nodes.setdefault(replace(one, node=""), []).extend([one.node] if one.node else ())
    for cause, names in sorted(nodes.items(), key=lambda item: (item[0].checks, item[0].why)):
        where = f" on {', '.join(sorted(names))}" if names else ""
        where += f" in keyspace {cause.keyspace}" if cause.keyspace else ""
        yield Finding(
            check="skipped",
            level=REMARK if cause.accepted else WARNING,
            what=f"not checked{where}: {', '.join(cause.checks)}",
            why=cause.why,
            next=[cause.remedy],
            keyspace=cause.keyspace,
        )


# -- output


def _show(evidence: Evidence, findings: Sequence[Finding]) -> None:
    observed = evidence.observed
    shards = counted(len(evidence.groups or observed.shards), "shard")
    nodes = f"{observed.nodes_up} of {len(observed.nodes)} nodes alive" if observed.nodes else "members unknown"
    click.echo(f"{nodes}, {shards}, seen from {observed.endpoint}")
    if observed.verdict and not observed.verdict["reasons"]:
        click.echo(observed.verdict["text"])
    for finding, others in _folded(sorted(findings, key=lambda one: one.check != "verdict")):
        mark, colour = MARKS[finding.level]
        click.echo()
        click.echo(f"{click.style(mark, fg=colour, bold=True)} {click.style(finding.what, bold=finding.level == BAD)}")
        click.echo(indent(finding.why, "  "))
        for step in finding.next:
            click.echo(click.style("  → ", fg="cyan") + step)
        if others:
            more = f" and {len(others) - ALIKE_NAMED_MAX:,} more" if len(others) > ALIKE_NAMED_MAX else ""
            names = ", ".join(others[:ALIKE_NAMED_MAX]) + more
            click.echo(f"  likewise in {counted(len(others), 'other keyspace')}, which -o json describes: {names}")
    click.echo()
    click.echo(summary(findings))


def _folded(findings: Sequence[Finding]) -> Iterator[tuple[Finding, list[str]]]:
    """Where many keyspaces have one check and remedy, yields only the first finding, with the other keyspaces."""
    groups: dict[object, list[Finding]] = {}
    for place, one in enumerate(findings):
        remedy = tuple(word for step in one.next for word in step.split() if word != one.keyspace)
        groups.setdefault((one.check, one.level, remedy) if one.keyspace else place, []).append(one)
    for group in groups.values():
        if len(group) > ALIKE_SHOWN_MAX:
            yield group[0], [one.keyspace for one in group[1:] if one.keyspace]
        else:
            yield from ((one, []) for one in group)


def summary(findings: Sequence[Finding]) -> str:
    """Says that no problem was found only if every check ran."""
    wrong = sum(finding.level != REMARK and finding.check != "skipped" for finding in findings)
    if any(finding.check == "skipped" for finding in findings):
        return f"{wrong} found, but some checks were skipped" if wrong else "incomplete: some checks were skipped"
    if wrong:
        return f"{wrong} found"
    remarks = ", apart from the remarks" if findings else ""
    return f"{click.style('no problems found', fg='green')}{remarks}; to compare the replicas' data, run kvctl check"
