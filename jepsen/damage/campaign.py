"""Runs many rounds, in series that share a cluster, and tabulates their outcomes.

Invariant: every round has a result. After a failure the cluster's logs and files are kept, and a new one starts.
Invariant: all rounds on a cluster damage the same node, so damage that went unnoticed never adds up to two bad disks.
"""

import asyncio
import contextlib
import dataclasses
import os
import random
import shutil
import tempfile
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from jepsen.damage.blocks import Kind
from jepsen.damage.cluster import NAMES, Program, SupervisedCluster
from jepsen.damage.copy_plans import CopyPlan, Fault
from jepsen.damage.copy_rounds import CopyRound
from jepsen.damage.inject import FILE_BYTES_MAX, Damager, File
from jepsen.damage.model import KEYSPACE, LIFE_SECONDS, Model
from jepsen.damage.outcomes import Outcome, RoundFailed
from jepsen.damage.rounds import Result, Round, RoundPlan
from jepsen.real.disk import Disk
from kvstore.client import KVError

RESULTS_FILE = "damage.json"
SERIES_ROUNDS_MAX = 20
"""The data, its history and the number of shards grow with each round."""
REPLACEMENTS_MAX = 3
"""Per cluster. A node that loses more directories in quick succession stops replacing itself, by design."""
FIRST_KEYS = 400
DISK_IMAGE = "disk.img"
KEPT_MAX = 50  # failures whose files are kept; all keep their logs
GROUPINGS: dict[str, Callable[[Result], str | None]] = {
    "file": lambda result: result.damage.file if result.damage else None,
    "page": lambda result: f"{result.damage.file} {result.damage.kind}" if result.damage else None,
    "damage": lambda result: result.damage.harm if result.damage else None,
    "fault": lambda result: result.fault,
}


@dataclass(frozen=True, slots=True)
class Options:
    program: Program
    seed: int
    rounds: range
    files: tuple[File, ...]
    kind: Kind | None
    jobs: int
    patience_seconds: float
    out: Path
    faults: tuple[Fault, ...] = ()  # in place of damages


class Campaign:
    def __init__(self, options: Options, on_result: Callable[[Result], None]) -> None:
        self._options = options
        self._on_result = on_result
        self.results: list[Result] = []

    @property
    def failures(self) -> list[Result]:
        return [result for result in self.results if result.outcome.is_failure]

    async def run(self) -> None:
        """Write the results, also if cancelled."""
        rounds, jobs = self._options.rounds, self._options.jobs
        length = min(SERIES_ROUNDS_MAX, -(-len(rounds) // jobs))
        series = (deque(rounds[at : at + length]) for at in range(0, len(rounds), length))
        try:
            async with asyncio.TaskGroup() as tasks:
                for _ in range(jobs):
                    tasks.create_task(self._work(series))
        finally:
            self.results.sort(key=lambda result: result.number)
            (self._options.out / RESULTS_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(self.document())))

    async def _work(self, series: Iterator[deque[int]]) -> None:
        for numbers in series:
            results = deque(Result(number, self._plan(number)) for number in numbers)
            while results:
                with tempfile.TemporaryDirectory(prefix="kvstore-damage-") as folder, self._disk(Path(folder)) as disk:
                    await self._use_cluster(Path(folder), disk, results)

    def _disk(self, folder: Path) -> contextlib.AbstractContextManager[Disk | None]:
        if Fault.POWER_CUT in self._options.faults:
            return contextlib.closing(Disk(folder / DISK_IMAGE, folder / "disk"))
        return contextlib.nullcontext()

    def _plan(self, number: int) -> RoundPlan | CopyPlan:
        options, rng = self._options, random.Random(self._seed(number))
        return (
            CopyPlan.draw(rng, options.faults) if options.faults else RoundPlan.draw(rng, options.files, options.kind)
        )

    def _seed(self, number: int) -> str:
        return f"{self._options.seed} round {number}"

    async def _use_cluster(self, folder: Path, disk: Disk | None, results: deque[Result]) -> None:
        """Run rounds until one fails, and take their results off the queue."""
        options, rng = self._options, random.Random(f"{self._seed(results[0].number)} cluster")
        victim = rng.choice(NAMES)
        cluster = SupervisedCluster(
            folder,
            options.program,
            victim=victim,
            patience_seconds=options.patience_seconds,
            disk=disk.path if disk else None,
        )
        failure: BaseException | None = None
        try:
            async with cluster, asyncio.TaskGroup() as tasks:
                supervisor = tasks.create_task(cluster.supervise())
                await cluster.insist("PATCH", "/v1/settings", {"rebalance": False})
                settings = {"long_keys": True, "history_seconds": LIFE_SECONDS}
                await cluster.insist("PUT", f"/v1/keyspaces/{KEYSPACE}", settings)
                if options.faults:
                    await self._run_copy_rounds(cluster, disk, results)
                else:
                    await self._run_rounds(cluster, rng, results)
                supervisor.cancel()
        except* (RoundFailed, KVError, TimeoutError, AssertionError) as errors:  # the last two: it did not start
            failure = errors
            while isinstance(failure, BaseExceptionGroup):
                failure = failure.exceptions[0]
        if failure is not None and results:
            result = results.popleft()
            if result.damage or result.fault:
                result.outcome = failure.outcome if isinstance(failure, RoundFailed) else Outcome.NO_ANSWER
            result.reason = str(failure) if isinstance(failure, RoundFailed) else repr(failure)
            self._keep(folder, result, victim)
            self._finish(result)

    async def _run_rounds(self, cluster: SupervisedCluster, rng: random.Random, results: deque[Result]) -> None:
        async with cluster.client(keyspace=KEYSPACE, timeout=cluster.patience_seconds) as client:
            model, damager = Model(client), Damager(cluster[cluster.victim].data)
            await model.begin(rng, FIRST_KEYS)
            # This moves the journal into the log's LMDB file, which would otherwise be almost empty.
            await cluster.insist("POST", f"/v1/members/{cluster.victim}/defrag")
            replacements = 0
            while results and replacements < REPLACEMENTS_MAX:
                result = results[0]
                await self._run_first(
                    results, Round(cluster, client, model, damager, result, self._seed(result.number)).run()
                )
                replacements += result.outcome is Outcome.REPLACED

    async def _run_copy_rounds(self, cluster: SupervisedCluster, disk: Disk | None, results: deque[Result]) -> None:
        data: dict[bytes, bytes] = {}
        while results:
            await self._run_first(
                results, CopyRound(cluster, disk, data, results[0], self._seed(results[0].number)).run()
            )

    async def _run_first(self, results: deque[Result], work: Awaitable[None]) -> None:
        began = time.monotonic()
        try:
            await work
        finally:
            results[0].seconds = round(time.monotonic() - began, 2)
        self._finish(results.popleft())

    def _finish(self, result: Result) -> None:
        self.results.append(result)
        self._on_result(result)

    def _keep(self, folder: Path, result: Result, victim: str) -> None:
        kept = self._options.out / f"round-{result.number}"
        left_out = ("lock.mdb",) if len(self.failures) < KEPT_MAX else ("*.mdb", "journal-*", "backup")
        for path in folder.rglob("*"):
            if path.name != DISK_IMAGE and path.stat().st_size > FILE_BYTES_MAX:
                os.truncate(path, FILE_BYTES_MAX)
        shutil.copytree(folder, kept, ignore=shutil.ignore_patterns(DISK_IMAGE, *left_out))
        document = {"seed": self._options.seed, "node": victim, **_document(result)}
        (kept / "round.json").write_bytes(msgspec.json.format(msgspec.json.encode(document)))

    def document(self) -> dict[str, Any]:
        return {
            "seed": self._options.seed,
            "outcomes": Counter(result.outcome.value for result in self.results),
            **{f"by_{name}": tally(self.results, name) for name in GROUPINGS},
            "rounds": [_document(result) for result in self.results],
        }


def _document(result: Result) -> dict[str, Any]:
    document = dataclasses.asdict(result)
    if result.damage is not None:
        del document["damage"]["keys"]
    return document


def tally(results: Sequence[Result], grouping: str) -> dict[str, Counter[str]]:
    rows: dict[str, Counter[str]] = {}
    for result in results:
        if name := GROUPINGS[grouping](result):
            rows.setdefault(str(name), Counter())[result.outcome.value] += 1
    return dict(sorted(rows.items()))


def tables(results: Sequence[Result]) -> Iterator[str]:
    """The lines of one Markdown table per grouping. A failure gets a column only if it occurred."""
    seen = {result.outcome for result in results if result.damage or result.fault}
    columns = ["rounds", *(one.value for one in Outcome if one in seen or not one.is_failure)]
    for grouping in (one for one in GROUPINGS if tally(results, one)):
        yield f"| {grouping:22} | {' | '.join(columns)} |"
        yield f"|{'-' * 24}|{'|'.join('-' * (len(column) + 1) + ':' for column in columns)}|"
        for name, counts in tally(results, grouping).items():
            cells = {**counts, "rounds": counts.total()}
            yield f"| {name:22} | {' | '.join(str(cells.get(one, 0)).rjust(len(one)) for one in columns)} |"
        yield ""
