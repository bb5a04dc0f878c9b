"""Doctor's checks of the nodes' health records and clocks. Full disks and damage have more detailed checks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import median_low
from typing import NamedTuple

from kvstore.api.dashboard.warn_levels import WARN
from kvstore.base.health import STALLS, Ailment
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING, Evidence, Finding
from kvstore.cli.diagnosis.observed import NodeSeen
from kvstore.cli.render import duration_text

CLOCK_MS_BAD = 5_000  # writes with a timestamp this far ahead are rejected
_GIVES_WAY = "it passes its leaderships to healthier nodes, if there are any"
_CLOCK_STEP = "on {node}: timedatectl status; chronyc tracking"


class _Advice(NamedTuple):
    check: str
    steps: tuple[str, ...]


_ADVICE: Mapping[str, _Advice] = {
    Ailment.UNREACHABLE: _Advice("unreachable", ("check the firewall and the routes between them, for TCP and UDP",)),
    Ailment.DROPOUTS: _Advice("dropouts", ("on {node}: journalctl -u kvstore -n 100; dmesg | tail; vmstat 1",)),
}
_UNKNOWN = _Advice("unhealthy", ("upgrade kvctl, which does not know this reason",))
_CHECKED_APART = {*STALLS, Ailment.DISK_FULL, Ailment.DAMAGE, Ailment.CLOCK}


def records(evidence: Evidence) -> Iterator[Finding]:
    for node in evidence.observed.nodes.values():
        if node.row.get("disk_slow"):  # not reported by version 0.1
            yield _slow_disk(node)
        for kind, text in node.reasons.items():
            if kind not in _CHECKED_APART:
                advice = _ADVICE.get(kind, _UNKNOWN)
                steps = [step.format(node=node.name) for step in advice.steps]
                what = f"node {node.title} is unhealthy: {text}"
                yield Finding(check=advice.check, level=WARNING, what=what, why=_GIVES_WAY, next=steps)
        if not node.reasons and (seconds := (node.row.get("health") or {}).get("probation_seconds")):
            yield Finding(
                check="probation",
                level=REMARK,
                what=f"node {node.title} gets no leaders for another {duration_text(seconds)}",
                why="it was unhealthy or dropped out; the wait doubles with each relapse",
                next=[f"on {node.name}: journalctl -u kvstore -n 100  # if the cause is not known"],
            )


def _slow_disk(node: NodeSeen) -> Finding:
    texts = [text for kind, text in node.reasons.items() if kind in STALLS]
    return Finding(
        check="disk_slow",
        level=WARNING,
        what=f"the disk of {node.title} is stalled or unusually slow",
        why=f"{' and '.join(texts) or 'a log write took more than 2 seconds'}; {_GIVES_WAY}",
        next=[f"on {node.name}: iostat -x 1; dmesg | tail", f"kvctl node drain {node.name} --wait"],
    )


def clocks(evidence: Evidence) -> Iterator[Finding]:
    """Compare with the median, because the answering node's clock may be the wrong one. This also covers nodes whose
    peers are too few, or too old, to outvote them."""
    nodes = evidence.observed.nodes.values()
    offsets = {node.name: int(node.row["clock_ms"]) for node in nodes if node.row["clock_ms"] is not None}
    middle = median_low(offsets.values()) if offsets else 0
    for node in nodes:
        off = offsets.get(node.name, middle) - middle
        if abs(off) > WARN.clock_ms:
            what = f"the clock of {node.title} is {abs(off) / 1_000:.1f} s {'ahead' if off > 0 else 'behind'}"
        elif Ailment.CLOCK in node.reasons:
            what = f"node {node.title} is unhealthy: {node.reasons[Ailment.CLOCK]}"
        else:
            continue
        yield Finding(
            check="clock",
            level=BAD if abs(off) >= CLOCK_MS_BAD else WARNING,
            what=what,
            why="compared with the other nodes; the store's time follows the majority's clocks",
            next=[_CLOCK_STEP.format(node=node.name)],
        )
