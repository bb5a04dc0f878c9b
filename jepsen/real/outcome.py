"""The options and results of a run."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from jepsen.faults.scheduler import FaultStats
from jepsen.real.outages import Outage
from jepsen.workloads.base import Judgement

VERDICT_FILE = "verdict.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    workloads: Sequence[str]
    nemeses: Sequence[str]
    seconds: float
    nodes: int
    seed: int
    out: Path
    clients: int  # per workload
    rate: float  # operations per second per workload
    faults_at_once: int = 2
    net: str = "proxy"  # or "netns"
    first: Sequence[str] = ()  # faults to inject before the others
    flags: Sequence[str] = ()  # for kvstore serve
    secure: bool = False  # with a cluster secret, TLS and authentication
    permanent: Sequence[str] = ()  # the faults to draw from for the progress phase; without any, there is none

    def command(self) -> str:
        """Return the command that repeats this run. Responses and timing will differ."""
        words = ["python -m jepsen run", f"--workload {','.join(self.workloads)}"]
        words += [f"--nemesis {','.join(self.nemeses) or 'none'}", f"--time {self.seconds:g}", f"--nodes {self.nodes}"]
        words += [f"--seed {self.seed}", f"--clients {self.clients}", f"--rate {self.rate:g}"]
        words += ["--secure"] if self.secure else []
        words += [f"--permanent {','.join(self.permanent)}"] if self.permanent else []
        first = [f"--first {','.join(self.first)}"] if self.first else []
        return " ".join([*words, f"--faults-at-once {self.faults_at_once}", f"--net {self.net}", *first, *self.flags])


@dataclass(slots=True)
class Outcome:
    valid: bool | None
    judgements: dict[str, Judgement]
    problems: list[str] = field(default_factory=list)
    operations: int = 0
    counts: dict[str, dict[str, int]] = field(default_factory=dict)  # workload -> "read ok" -> count
    strikes: dict[str, FaultStats] = field(default_factory=dict)  # by nemesis, including those never injected
    recovery_seconds: float | None = None
    skipped: dict[str, str] = field(default_factory=dict)
    outages: list[Outage] = field(default_factory=list)
    errors: dict[str, list[str]] = field(default_factory=dict)  # node -> lines of its log that report an error

    @property
    def faults(self) -> int:
        return sum(one.struck for one in self.strikes.values())

    @property
    def never_struck(self) -> list[str]:
        """The faults that were never injected."""
        return [name for name, one in self.strikes.items() if not one.struck]

    def settle(self) -> None:
        """Compute the overall verdict."""
        verdicts = [judgement.valid for judgement in self.judgements.values()]
        if self.problems or False in verdicts:
            self.valid = False
        else:
            self.valid = None if None in verdicts else True

    def summary(self, seconds: float) -> dict[str, object]:
        return {"valid": json_verdict(self.valid), "ops": self.operations, "seconds": round(seconds, 3)}

    def document(self, options: Options) -> dict[str, object]:
        """Return the contents of verdict.json."""
        return {
            "valid": json_verdict(self.valid),
            "seed": options.seed,
            "nodes": options.nodes,
            "seconds": options.seconds,
            "command": options.command(),
            "recovery_seconds": self.recovery_seconds,
            "problems": self.problems,
            "faults": {name: one.struck for name, one in self.strikes.items()},
            "strikes": {name: one.document() for name, one in self.strikes.items()},
            "never_struck": self.never_struck,
            "skipped": self.skipped,
            "outages": [outage.document() for outage in self.outages],
            "errors": {name: len(lines) for name, lines in self.errors.items()},
            "workloads": {
                name: {
                    "valid": json_verdict(judgement.valid),
                    "found": judgement.lines,
                    "operations": self.counts.get(name, {}),
                    **judgement.numbers,
                }
                for name, judgement in self.judgements.items()
            },
        }


def json_verdict(valid: bool | None) -> bool | str:
    return "unknown" if valid is None else valid
