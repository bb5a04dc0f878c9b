"""Tables, stored results and the generated parts of the pages of results.

Invariant: the text between a subject's markers is a function of its stored result.
"""

import os
import platform
import re
import sys
import sysconfig
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median

import msgspec

from benchmarks.load import Sample
from benchmarks.run import ROOT
from kvstore import __version__

PAGES = (Path("docs/benchmarks.md"), Path("benchmarks/README.md"))  # for users, and for contributors
PUBLISHED = Path("benchmarks/published")
MISSING = "–"
_SECTION = re.compile(r"(<!-- begin ([a-z-]+) -->\n).*?(<!-- end \2 -->)", re.DOTALL)


def number(value: float) -> str:
    """Counts are exact. Other figures have about three digits."""
    if isinstance(value, int) or value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def middle(values: Iterable[float]) -> str:
    found = list(values)
    return number(median(found)) if found else MISSING


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """The median of the rounds' ratios, and their range."""
    ratios = [one / other for one, other in zip(ours, theirs, strict=False) if other > 0]
    if len(ratios) < 2:
        return middle(ratios)
    return f"{middle(ratios)} ({number(min(ratios))}–{number(max(ratios))})"


class Table(msgspec.Struct):
    header: list[str]
    rows: list[list[str]] = []

    @classmethod
    def of_loads(cls, ours: str, theirs: str) -> Table:
        """A table for `add_load`."""
        return cls([f"Load: {ours} / {theirs}", "Operations/s", "Ratio", "p50, ms", "p99, ms", "Server CPU, µs"])

    def add(self, *cells: str | float) -> None:
        assert len(cells) == len(self.header), cells
        self.rows.append([cell if isinstance(cell, str) else number(cell) for cell in cells])

    def add_load(self, label: str, ours: Sequence[Sample], theirs: Sequence[Sample] = ()) -> None:
        self.add_pairs(label, ours, theirs, "rate", "p50", "p99", "cpu")

    def add_pairs(self, label: str, ours: Sequence[object], theirs: Sequence[object], *figures: str) -> None:
        """Both sides' medians of each named attribute. The ratio of the first one follows its pair."""
        values = [[[getattr(one, figure) for one in side] for side in (ours, theirs)] for figure in figures]
        first, *others = (" / ".join(map(middle, sides)) for sides in values)
        self.add(label, first, ratio(*values[0]), *others)

    def add_beside_etcd(self, label: str, figures: Mapping[str, Sequence[float]]) -> None:
        """For a table with the columns of BESIDE_ETCD."""
        ours, theirs = figures["kvstore"], figures.get("etcd", ())
        self.add(label, middle(ours), middle(theirs), ratio(ours, theirs))

    def markdown(self) -> str:
        head, *rows = ("| " + " | ".join(cells) + " |" for cells in (self.header, *self.rows))
        return "\n".join([head, "|---|" + "---:|" * (len(self.header) - 1), *rows])


BESIDE_ETCD = ["Measurement", "kvstore", "etcd", "Ratio"]


class Conditions(msgspec.Struct, frozen=True):
    date: str
    scale: str
    kvstore: str
    etcd: str | None
    processor: str
    cores: int
    memory_gib: int
    file_system: str
    python: str
    load_average: float  # before the subject started
    python_build: str = ""  # if known

    @classmethod
    def now(cls, folder: Path, scale: str, etcd: str | None) -> Conditions:
        model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
        return cls(
            date=time.strftime("%Y-%m-%d"),
            scale=scale,
            kvstore=__version__,
            etcd=etcd,
            processor=re.sub(r"\((R|TM)\)| Processor| CPU| @", "", model[1]) if model else platform.machine(),
            cores=len(os.sched_getaffinity(0)),
            memory_gib=round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30),
            file_system=file_system(folder),
            python=platform.python_version(),
            load_average=round(os.getloadavg()[0], 1),
            python_build=_python_build(),
        )

    def markdown(self) -> str:
        scale = "" if self.scale == "full" else f", {self.scale} run"
        etcd = f", etcd {self.etcd}" if self.etcd else ""
        machine = f"{self.cores} cores ({self.processor}), {self.memory_gib} GiB, {self.file_system}"
        python = f"{self.python_build} Python {self.python}".strip()
        return f"*{self.date}{scale}: kvstore {self.kvstore} on {python}{etcd}; {machine}.*"


def _python_build() -> str:
    """A distribution's build is only named, because Debian's is optimized without recording that."""
    if sys.base_prefix == "/usr":
        return platform.freedesktop_os_release()["NAME"].split()[0] + "'s"
    return "optimized" if "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS") else "unoptimized"


class Result(msgspec.Struct):
    conditions: Conditions
    tables: list[Table]

    def markdown(self) -> str:
        return "\n\n".join([*(table.markdown() for table in self.tables), self.conditions.markdown()])


def file_system(folder: Path) -> str:
    """The type of the mount that holds the folder."""
    mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()]
    holding = [(mount, kind) for mount, kind in reversed(mounts) if folder.resolve().is_relative_to(mount)]
    return max(holding, key=lambda one: len(one[0]))[1]


def sections(page: str) -> list[str]:
    return [found[2] for found in _SECTION.finditer(page)]


def render(page: str, root: Path) -> str:
    """The page with every section regenerated from the results stored under `root`."""

    def section(found: re.Match[str]) -> str:
        stored = root / PUBLISHED / f"{found[2]}.json"
        text = f"\n{msgspec.json.decode(stored.read_bytes(), type=Result).markdown()}\n\n" if stored.exists() else ""
        return found[1] + text + found[3]

    return _SECTION.sub(section, page)


def text_of(page: Path, root: Path) -> str:
    """The page under `root`, which starts as a copy of this checkout's."""
    return ((root if (root / page).exists() else ROOT) / page).read_text()


def page_of(name: str, root: Path) -> Path | None:
    """The page that has the subject's markers."""
    return next((page for page in PAGES if name in sections(text_of(page, root))), None)


def publish(name: str, result: Result, root: Path) -> None:
    """Store the result under `root` and update its page there."""
    page = page_of(name, root)
    if page is None:
        raise ValueError(f"no page has markers for {name}")
    for folder in (PUBLISHED, page.parent):
        (root / folder).mkdir(parents=True, exist_ok=True)
    (root / PUBLISHED / f"{name}.json").write_bytes(msgspec.json.format(msgspec.json.encode(result)) + b"\n")
    (root / page).write_text(render(text_of(page, root), root))
