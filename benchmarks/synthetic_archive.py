"""An archive of any size that takes no space, and a program that runs one task on it and prints the cost as JSON.

    python synthetic_archive.py SHAPE TASK

Names and manifests are generated when they are asked for. Pieces have no contents, so a restore ends at the first.

Invariant: the manifests are valid and linked. The time that the store itself takes is not counted.
"""

import io
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, redirect_stdout
from functools import cached_property
from itertools import islice, pairwise, takewhile
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from kvstore.backup_format.frames import PieceHeader
from kvstore.backup_format.piece import PieceInfo
from kvstore.backups.archive import cuts, retention
from kvstore.backups.archive.catalog import Archive
from kvstore.backups.archive.cuts import CLUSTER, ClusterManifest, Cut, KeyspaceInfo
from kvstore.base.position import Position
from kvstore.base.shards import keyspace_range
from kvstore.cli.backups import storage_options
from kvstore.cli.main import kvctl
from kvstore.operations.snapshots import SnapshotToken

URL = "s3://synthetic/archive"
ID = "5" * 32  # of the archive, its cluster, and every attempt
INTERVAL_MS = 30_000
CUTS_PER_PRUNE = 20  # a follower prunes every 10 minutes
PAGE_NAMES, FIRST_PAGE_NAMES = 1_000, 100  # as S3Store asks for them; the second applies to a range with an end
CHECKSUM_BYTES = 32


class Shape(msgspec.Struct, frozen=True):
    """Each cut has a piece for each shard. Every `chain` cuts there is a merged base, and the first is the floor."""

    keyspaces: int
    shards: int  # of each
    cuts: int  # of each
    chain: int
    end_ms: int  # the time of the newest cut
    checksums: str  # a file with those of all cuts, from `write_checksums`

    @property
    def numbers(self) -> range:
        return range(self.chain, self.chain + self.cuts)

    @property
    def bases(self) -> range:
        return self.numbers[:: self.chain]

    def time_ms(self, number: int) -> int:
        return self.end_ms - (self.numbers[-1] - number) * INTERVAL_MS


class Cost(msgspec.Struct):
    cpu_seconds: float = 0.0
    peak_mib: float = 0.0
    requests: int = 0
    names: int = 0  # that listings returned
    deleted: int = 0
    output: str = ""  # of kvctl; for a restore, the piece that it asked for


class _Series:
    def __init__(self, shape: Shape, number: int) -> None:
        self._shape = shape
        self.keyspace = KeyspaceInfo(cluster=ID, number=number, name=f"keyspace{number}", replication_factor=3)
        self.id = self.keyspace.series
        prefix, end = keyspace_range(number)
        starts = [b"key%04d" % shard if shard else b"" for shard in range(shape.shards)]
        position = Position([(start, shard + 1) for shard, start in enumerate(starts)], b"")
        self._snapshot = SnapshotToken(bytes.fromhex(ID), bytes.fromhex(self.id), position).encode()
        self._base_headers = [
            PieceHeader(
                cluster=ID, node="n1", keyspace=number, keyspace_name=self.keyspace.name, start=low, end=high,
                shard=shard, version=1, revision=shard, index=1, term=1, stamp=1, taken_ms=shape.end_ms,
            )
            for shard, (low, high) in enumerate(pairwise([*(prefix + start for start in starts), end]), start=1)
        ]  # fmt: skip
        self._headers = [msgspec.structs.replace(header, since=0) for header in self._base_headers]

    def piece_names(self, number: int, *, merged: bool) -> list[str]:
        attempt = cuts.MERGED + ID if merged else ID
        return [cuts.piece_name(self.id, number, attempt, index) for index in range(self._shape.shards)]

    def manifest(self, number: int, previous: str, *, merged: bool = False) -> Cut:
        files, headers = self.piece_names(number, merged=merged), self._base_headers if merged else self._headers
        pieces = [
            PieceInfo(file=file, sha256=2 * ID, file_bytes=1_000, records=10, size=1_000, header=header)
            for file, header in zip(files, headers, strict=True)
        ]
        cut = Cut(
            format=1, archive=ID, time_ms=self._shape.time_ms(number), kind="base" if merged else "increment",
            number=number, previous=previous, base=number if merged else 1, keyspace=self.keyspace,
            snapshot=self._snapshot, pieces=tuple(pieces),
        )  # fmt: skip
        return cuts.sealed(cut)


def write_checksums(shape: Shape) -> None:
    """For each keyspace: that of the last pruned cut, and those of the stored ones."""
    with Path(shape.checksums).open("wb") as file:
        for keyspace in range(1, shape.keyspaces + 1):
            series, checksum = _Series(shape, keyspace), 2 * ID
            file.write(bytes.fromhex(checksum))
            for number in shape.numbers:
                file.write(bytes.fromhex(checksum := series.manifest(number, checksum).checksum))


class _EmptyUpload(AbstractContextManager["_EmptyUpload"]):
    def __exit__(self, *_: object) -> None:
        return

    def write(self, data: bytes) -> None:
        assert not data

    def commit(self) -> None:
        return


class SyntheticStore:
    """Counts requests as a bucket would get them. `on_piece` is called instead of reading one."""

    def __init__(self, shape: Shape, on_piece: Callable[[str], NoReturn]) -> None:
        self.cost = Cost()
        self.own_seconds = 0.0
        self.series = {one.id: one for one in (_Series(shape, number + 1) for number in range(shape.keyspaces))}
        self._shape = shape
        self._on_piece = on_piece
        self._lock = threading.Lock()
        self._markers = {series: [shape.numbers[0]] for series in self.series}
        self._deleted_to: dict[str, int] = {}  # by folder: pruning deletes whole numbers, in ascending order
        tops = "bases", "cuts", "pieces", "pruned"
        self._folders = sorted([f"cuts/{CLUSTER}/", *(f"{top}/{series}/" for top in tops for series in self.series)])

    @contextmanager
    def _request(self) -> Iterator[None]:
        with self._lock:
            begun = time.thread_time()
            self.cost.requests += 1
            try:
                yield
            finally:
                self.own_seconds += time.thread_time() - begun

    @cached_property
    def _checksums(self) -> int:
        return os.open(self._shape.checksums, os.O_RDONLY)

    def read(self, name: str) -> Iterator[bytes]:
        with self._request():
            if name.startswith("pieces/"):
                self._on_piece(name)
            data = cuts.encode(self._manifest(name))
        yield data

    def _manifest(self, name: str) -> Cut | ClusterManifest:
        shape, found = self._shape, cuts.NUMBERED.fullmatch(name)
        if found is None or next(self._names(name, ""), None) != name:
            raise FileNotFoundError(name)
        if found["series"] == CLUSTER:  # its retention ends in the middle of the second chain
            retain_ms = shape.end_ms - shape.time_ms(shape.bases[1] + shape.chain // 2)
            manifest = ClusterManifest(
                format=1, archive=ID, time_ms=shape.time_ms(1), number=1, previous="", follower=ID,
                interval_ms=INTERVAL_MS, retain_ms=retain_ms, cluster=ID,
            )  # fmt: skip
            return cuts.sealed(manifest)
        series, number, merged = self.series[found["series"]], int(found["number"]), name.startswith("bases/")
        index = (series.keyspace.number - 1) * (shape.cuts + 1) + number - shape.numbers[0] + merged
        previous = os.pread(self._checksums, CHECKSUM_BYTES, index * CHECKSUM_BYTES).hex()
        return series.manifest(number, previous, merged=merged)

    def _names(self, prefix: str, start: str) -> Iterator[str]:
        low = max(prefix, start)
        for folder in self._folders:
            if folder.startswith(prefix) or prefix.startswith(folder):
                digits = re.match(r"\d{12}", low.removeprefix(folder))
                first = max(int(digits[0]) if digits else 0, self._deleted_to.get(folder, 0) + 1)
                names = (name for name in self._names_in(folder, first) if name >= low)
                yield from takewhile(lambda name: name.startswith(prefix), names)

    def _names_in(self, folder: str, first: int) -> Iterator[str]:
        (top, series, _), shape = folder.split("/"), self._shape
        numbers = range(max(first, shape.numbers.start), shape.numbers.stop)
        if series == CLUSTER:
            yield cuts.cut_name(CLUSTER, 1)
        elif top == "pruned":
            yield from (cuts.floor_name(series, number) for number in self._markers[series] if number >= first)
        elif top == "bases":
            yield from (cuts.base_name(series, number) for number in shape.bases if number >= first)
        elif top == "cuts":
            yield from (cuts.cut_name(series, number) for number in numbers)
        else:
            for number in numbers:
                for merged in (False, True)[: 1 + (number in shape.bases)]:
                    yield from sorted(self.series[series].piece_names(number, merged=merged))

    def folders(self, prefix: str = "") -> list[str]:
        with self._request():
            found = {one.removeprefix(prefix).partition("/")[0] for one in self._folders if one.startswith(prefix)}
            self.cost.names += len(found)
            return sorted(found - {""})

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        with self._request():
            names, size, found = self._names(prefix, start), FIRST_PAGE_NAMES if end else PAGE_NAMES, []
            while True:
                page = [*islice(names, size)]
                self.cost.names += len(page)
                found += [name for name in page if not end or name < end]
                if len(page) < size or (end and page[-1] >= end):
                    return found
                self.cost.requests += 1
                size = PAGE_NAMES

    def upload(self, name: str) -> _EmptyUpload:
        """Only of the marker that raises a floor."""
        top, series, number = name.split("/")
        assert top == "pruned", name
        with self._request():
            self._markers[series].append(int(number))
        return _EmptyUpload()

    def delete(self, name: str) -> None:
        with self._request():
            top, series, file = name.split("/")
            assert int(file[:12]) < self._markers[series][-1], f"{name} is above the floor"
            self._deleted_to[f"{top}/{series}/"] = int(file[:12])
            self.cost.deleted += 1

    def clean(self, older_than_seconds: float = 0.0) -> int:
        with self._request():
            return 0


def _prune_as_follower(shape: Shape, store: Any) -> None:
    """Any call but its first, and when no chain has expired since the last."""
    swept = dict.fromkeys(store.series, shape.numbers[-1] - CUTS_PER_PRUNE)
    if problems := retention.prune(Archive(store), shape.time_ms(shape.bases[1] - 1), swept=swept).problems:
        raise RuntimeError(problems[0])


def main(shape: Shape, task: str) -> NoReturn:
    def report(output: str) -> NoReturn:
        (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
        cost = store.cost
        cost.cpu_seconds = time.process_time() - begun - store.own_seconds
        cost.peak_mib, cost.output = int(peak_kib) / 1024, output
        os.write(1, msgspec.json.encode(cost))
        os._exit(0)  # a restore is in the middle of its work

    store = SyntheticStore(shape, report)
    vars(storage_options)["open_store"] = lambda *_, **__: store
    begun = time.process_time()
    with redirect_stdout(io.TextIOWrapper(output := io.BytesIO(), "utf-8", write_through=True)) as stdout:
        if task == "follower":
            _prune_as_follower(shape, store)
        elif code := kvctl.main([*task.split(), URL, "-o", "json"], standalone_mode=False):
            sys.exit(code)
        stdout.flush()
        report(output.getvalue().decode())


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Shape), sys.argv[2])
