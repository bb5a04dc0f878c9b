"""The stored durations of the slow tests, and the version of each test file that last passed in a full run.

Invariant: a file's digest is stored only after all of its slow tests have run without a failure.
"""

import hashlib
from dataclasses import dataclass
from pathlib import Path

FILE = Path("tests/ci/durations.txt")  # in the repository
HEADER = (
    "# Written by `.ci/run --full`: the digest of a test file, the seconds of its slow tests, and the file or test."
)
DIVISIBLE = (
    "tests/jepsen/test_bugs.py",
    "tests/jepsen/test_sim_progress.py",
    "tests/jepsen/test_simulate.py",
    "tests/server/placement/test_paper_cluster.py",
    "tests/upgrade/",
)
"""Files of long tests that share no fixture. Their tests may run on different workers, and in different shares."""


@dataclass(frozen=True)
class Row:
    digest: str
    seconds: float


Durations = dict[str, Row]
"""By unit: a test of a divisible file, or else a whole file."""


def file_of(unit: str) -> str:
    return unit.partition("::")[0]


def unit_of(test: str) -> str:
    return test if test.startswith(DIVISIBLE) else file_of(test)


def digest_of(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()[:8]


def load(root: Path) -> Durations:
    """Rows of deleted files are left out."""
    durations = {}
    for number, line in enumerate((root / FILE).read_text().splitlines(), 1):
        if not line.startswith("#"):
            try:
                digest, seconds, unit = line.split(maxsplit=2)
                durations[unit] = Row(digest, float(seconds))
            except ValueError:
                raise ValueError(f"{FILE}:{number}: expected a digest, seconds and a name, found {line!r}") from None
    return {unit: row for unit, row in durations.items() if (root / file_of(unit)).is_file()}


def save(root: Path, durations: Durations) -> None:
    lines = [f"{row.digest} {row.seconds:4.0f} {unit}" for unit, row in sorted(durations.items())]
    (root / FILE).write_text("\n".join([HEADER, *lines, ""]))
