"""What the benchmark commands share: options, the data directory, and saving and publishing results."""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

import uvloop

PUBLISHED = Path(__file__).parent / "published"
DOCS = Path(__file__).parents[1] / "docs"

RunT = TypeVar("RunT")


def make_parser(description: str | None, *, scale: str) -> argparse.ArgumentParser:
    """A parser with --smoke and --folder. `scale` names the default size of the run."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.set_defaults(scale=scale)
    parser.add_argument(
        "--smoke",
        dest="scale",
        action="store_const",
        const="smoke",
        help="minimal run that only checks the benchmark itself",
    )
    parser.add_argument("--folder", help="data directory, on a real disk [default: a temporary directory]")
    return parser


@contextlib.contextmanager
def data_folder(parent: str | None) -> Iterator[Path]:
    """A temporary directory for the servers' data. Exits unless it is on a disk."""
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=parent) as name:
        if file_system(Path(name)) == "tmpfs":
            sys.exit(f"{name} is on tmpfs, where fsync is free: pass --folder with a directory on a disk")
        yield Path(name)


def tell(line: str) -> None:
    print(line, flush=True)


def machine(folder: Path) -> dict[str, object]:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "cores": os.cpu_count(),
        "memory_bytes": memory,
        "kernel": platform.release(),
        "python": platform.python_version(),
        "file_system": file_system(folder),
        "load_before": round(os.getloadavg()[0], 1),
    }


def file_system(folder: Path) -> str:
    """The type of the mount that holds the folder."""
    best = ("", "")
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, kind, *_ = line.split()
        if folder.resolve().is_relative_to(mount) and len(mount) >= len(best[0]):
            best = (mount, kind)
    return best[1]


@dataclass(frozen=True, kw_only=True)
class Command(Generic[RunT]):
    """A benchmark whose results are NAME.json, NAME.png and a section of docs/benchmarks.md."""

    name: str
    measure: Callable[[argparse.Namespace, Path, Path], Coroutine[Any, Any, RunT]]  # data directory, result file
    read: Callable[[Path], RunT]
    write: Callable[[RunT, Path], None]
    draw: Callable[[RunT, Path], bool]
    tables: Callable[[RunT], str]
    update_page: Callable[[str, RunT], str]

    def main(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--out", type=Path, help=f"folder for {self.name}.json and .png [bench-runs/DATE-TIME]")
        parser.add_argument(
            "--publish", action="store_true", help="update docs/benchmarks.md and benchmarks/published/"
        )
        parser.add_argument("--from", dest="source", type=Path, help="print a saved result instead of measuring")
        arguments = parser.parse_args()
        run = self.read(arguments.source) if arguments.source else self._run(arguments)
        tell(self.tables(run))
        if arguments.publish:
            self._publish(run)

    def _run(self, arguments: argparse.Namespace) -> RunT:
        out = arguments.out or Path("bench-runs") / time.strftime("%Y%m%d-%H%M%S")
        out.mkdir(parents=True, exist_ok=True)
        with data_folder(arguments.folder) as folder:
            run = uvloop.run(self.measure(arguments, folder, out / f"{self.name}.json"))
        drawn = self.draw(run, out / f"{self.name}.png")
        tell(f"results are in {out}" + ("" if drawn else "; for a plot, run pip install 'kvstore[bench]'"))
        return run

    def _publish(self, run: RunT) -> None:
        saved, page = PUBLISHED / f"{self.name}.json", DOCS / "benchmarks.md"
        self.write(run, saved)
        run = self.read(saved)  # render the rounded values, as they were saved
        page.write_text(self.update_page(page.read_text(), run))
        self.draw(run, DOCS / f"{self.name}.png")
