"""Decides what `.ci/run` runs and installs, from the files and the stored durations, without collecting any test.

Invariant: every test file is in a share and in exactly one part, whatever the stored durations say.
Invariant: the parts do not depend on the durations, which each part rewrites.
"""

import argparse
import re
import subprocess
import zlib
from dataclasses import dataclass, field
from pathlib import Path

from tests.ci import durations
from tests.ci.durations import Durations, digest_of, file_of

SHARES = 16
"""The slow tier is divided into this many shares. Raise it when a landing takes more than 20 minutes."""
WORKERS = 3  # for slow tests

BUILDS = (
    "tests/compose/",
    "tests/deploy/test_adoption.py",
    "tests/deploy/test_kubelet.py",
    "tests/deploy/test_production.py",
    "tests/deploy/test_standby.py",
    "tests/package/",
)
SIMULATIONS = ("tests/raft/", "tests/jepsen/test_bugs.py")
"""Building images and virtual environments stalls fsync for seconds, so those tests run beside simulations only."""

SLOW_PARTS = {
    2: BUILDS + SIMULATIONS,
    3: ("tests/backups/", "tests/cli/", "tests/client/", "tests/crash/", "tests/server/api/test_"),
    4: ("tests/damage/", "tests/deploy/", "tests/jepsen/", "tests/server/api/etcd/"),
    5: ("tests/",),
}
"""The slow tests of a file belong to the first part that matches it. Part 1 has the other tiers. Divide a part
that takes more than 25 minutes."""
PARTS = range(1, max(SLOW_PARTS) + 1)

TOOLS = {
    "chromium": r'"chromium"|from tests\.server\.api\.browsers\b',
    "docker": r"from tests\.compose\b",
    "former_python": r"from tests\.upgrade\.libraries\b",
    "hosts": r"from tests\.deploy\.hosts\b",
    "kubelet": r"from tests\.deploy\.kubelets\b",
    "kubernetes": r'"(kube-apiserver|kubeadm)"|from tests\.deploy\.(control_plane|kubelets)\b',
    "node": r'"npm"',
    "patroni": r'"patroni"',
    "seaweedfs": r"from tests\.(backups\.archive\.s3_server|deploy\.bucket)\b",
}
"""What `.ci/install` adds for the slow tests of a file that matches the pattern."""


@dataclass
class Plan:
    summary: list[str]
    tiers: bool = False  # lint, the cost budget, and the quick and medium tiers
    slow: set[str] = field(default_factory=set)  # files
    left_out: set[str] = field(default_factory=set)  # tests in those files


def files_with_tests(root: Path) -> list[str]:
    return sorted(path.relative_to(root).as_posix() for path in root.glob("tests/**/test_*.py"))


def minutes_of(units: set[str], stored: Durations) -> float:
    """How long the units take. A build leaves the other workers with little to do, so it counts in full."""
    return sum(stored[unit].seconds / (1 if unit.startswith(BUILDS) else WORKERS) for unit in units & set(stored)) / 60


def shares_of(files: list[str], stored: Durations) -> list[set[str]]:
    """The longest unit goes to the shortest share. A file without a duration goes by its name, and moves no other."""
    shares: list[set[str]] = [set() for _ in range(SHARES)]
    totals = [0.0] * SHARES
    timed = {unit: minutes_of({unit}, stored) for unit, row in stored.items() if row.seconds or unit != file_of(unit)}
    for unit in sorted(timed, key=lambda unit: (-timed[unit], unit)):
        shortest = totals.index(min(totals))
        shares[shortest].add(unit)
        totals[shortest] += timed[unit]
    for file in set(files) - set(map(file_of, timed)):
        shares[zlib.crc32(file.encode()) % SHARES].add(file)
    return shares


def changed_files(root: Path, files: list[str], stored: Durations) -> set[str]:
    """Those that have not passed a full run as they are now. A fresh clone knows no other point to compare with."""
    digests = {file_of(unit): row.digest for unit, row in stored.items()}
    return {file for file in files if digests.get(file) != digest_of(root / file)}


def landing(root: Path, turn: int) -> Plan:
    files, stored = files_with_tests(root), durations.load(root)
    share = shares_of(files, stored)[turn % SHARES]
    changed = changed_files(root, files, stored)
    of_changed = {unit for unit in stored if file_of(unit) in changed} - share
    slow = set(map(file_of, share)) | changed
    rest = set(stored) - share - of_changed
    summary = [
        f"turn {turn}: lint, the cost budget, and the quick and medium tiers",
        f"slow tests: share {turn % SHARES + 1} of {SHARES} ({minutes_of(share, stored):.0f} min), and "
        f"{len(changed)} files that have changed since the last full run ({minutes_of(of_changed, stored):.0f} min)",
        f"left out: the other slow tests ({minutes_of(rest, stored):.0f} min); `.ci/run --full` runs them",
    ]
    return Plan(summary, True, slow, {unit for unit in rest if file_of(unit) in slow})


def part_of(file: str) -> int:
    return next(part for part, prefixes in SLOW_PARTS.items() if file.startswith(prefixes))


def full(root: Path, parts: set[int]) -> Plan:
    others = sorted(set(PARTS) - parts)
    summary = [
        f"full run: parts {sorted(parts)} of {len(PARTS)}",
        f"left out: {f'parts {others}' if others else 'nothing'}",
    ]
    return Plan(summary, 1 in parts, {file for file in files_with_tests(root) if part_of(file) in parts})


def tools_for(plan: Plan, root: Path) -> list[str]:
    """The names for `.ci/install`."""
    texts = [(root / file).read_text() for file in plan.slow if not file.startswith("tests/ci/")]
    return [tool for tool, pattern in TOOLS.items() if any(re.search(pattern, text) for text in texts)]


def batches_of(plan: Plan, stored: Durations) -> list[list[str]]:
    """The files of each pytest process, longest first, so that no worker is left with a long one at the end."""
    seconds = dict.fromkeys(plan.slow, 0.0)
    for unit, row in stored.items():
        if file_of(unit) in seconds:
            seconds[file_of(unit)] = max(seconds[file_of(unit)], row.seconds)
    files = sorted(seconds, key=lambda file: (-seconds[file], file))
    apart = BUILDS + SIMULATIONS if any(file.startswith(BUILDS) for file in files) else ()
    batches = [[file for file in files if file.startswith(apart) is is_apart] for is_apart in (True, False)]
    return [batch for batch in batches if batch]


def write(plan: Plan, root: Path, folder: Path, *, is_full: bool) -> None:
    """One file for each list that `.ci/run` reads, and one with the arguments of each pytest process."""
    lists = {"summary": plan.summary, "tools": tools_for(plan, root)}
    if plan.tiers:
        lists["tiers"] = []
    if is_full:
        lists["full"] = []
    of_share = ["--allow-empty", *(f"--leave-out={test}" for test in sorted(plan.left_out))]
    options = ["--store-durations"] if is_full else of_share
    for number, batch in enumerate(batches_of(plan, durations.load(root)), 1):
        lists[f"slow-{number}"] = [*batch, *options]
    for name, lines in lists.items():
        (folder / name).write_text("".join(f"{line}\n" for line in lines))


def commit_count(root: Path) -> int:
    if subprocess.check_output(["git", "rev-parse", "--is-shallow-repository"], cwd=root).strip() == b"true":
        raise SystemExit(".ci/run: every commit of a shallow clone has the same turn; run `git fetch --unshallow`")
    return int(subprocess.check_output(["git", "rev-list", "--count", "HEAD"], cwd=root))


def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/run", description="Without options, runs what a change needs to land.")
    parser.add_argument("folder", type=Path, help=argparse.SUPPRESS)
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--turn", type=int, help="choose the share as a commit of this number does")
    kind.add_argument("--full", action="store_true", help="run everything, and store the slow tests' durations")
    parser.add_argument("--part", type=int, choices=PARTS, action="append", help="with --full: run only this part")
    parser.add_argument("--dry-run", action="store_true", help="list what would be installed and run")
    options, root = parser.parse_args(), Path.cwd()
    if options.part and not options.full:
        parser.error("--part needs --full")
    if options.full:
        plan = full(root, set(options.part or PARTS))
    else:
        plan = landing(root, commit_count(root) if options.turn is None else options.turn)
    if options.dry_run:
        tools = f"further tools: {', '.join(tools_for(plan, root)) or 'none'}"
        print(
            *sorted(plan.slow), *(f"without {test}" for test in sorted(plan.left_out)), tools, *plan.summary, sep="\n"
        )
    else:
        write(plan, root, options.folder, is_full=options.full)


if __name__ == "__main__":
    main()
