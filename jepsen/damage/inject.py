"""Damages one live block of a data directory, as a faulty disk would.

Invariant: a damage changes at least one byte that is in use, and nothing outside its block.
Invariant: the same files and random generator give the same damage.
Invariant: the file is changed in place, so a running node sees it. Pause the node meanwhile (`paused`), or the block
           may be out of use by the time it is written.
"""

import os
import random
import signal
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from zlib import crc32

from jepsen.damage.blocks import Block, Kind, Part
from jepsen.damage.journal_blocks import map_blocks, stored_position
from jepsen.damage.lmdb_pages import map_pages

SECTOR_BYTES = 512
COPIES_MAX = 3  # of each file
FILE_BYTES_MAX = 256 << 20
"""Only this much of a file is read. After a flipped bit in a meta page, LMDB may write terabytes past its end."""
PART_WEIGHTS = {Part.HEADER: 3, Part.POINTERS: 1, Part.NODE_HEADER: 2, Part.KEY: 3, Part.VALUE: 2}
"""Values fill most of a page, but only they have always had checksums."""
KIND_WEIGHTS = {Kind.LEAF: 4, Kind.BRANCH: 2, Kind.RECORD: 4}  # the others have 1
_LOG_KEY, _ENTRY = struct.Struct(">QBQ"), 6
_LINK_BYTES = 510


class File(StrEnum):
    STATE = "state"
    LOG = "log"
    JOURNAL = "journal"

    def paths(self, directory: Path) -> list[Path]:
        if self is File.JOURNAL:
            return sorted((directory / "log").glob("journal-*"))
        return sorted((directory / self.value).glob("data.mdb"))


class Harm(StrEnum):
    FLIPPED_BIT = "flipped bit"
    ZEROED_SECTOR = "zeroed sector"
    ZEROED_PAGE = "zeroed page"
    MISDIRECTED_WRITE = "misdirected write"  # the block holds the content of another one
    LOST_WRITE = "lost write"  # the block holds what it held earlier


@dataclass(frozen=True, slots=True)
class Damage:
    file: File
    path: str  # relative to the data directory
    kind: Kind
    number: int  # of the block
    harm: Harm
    detail: str
    keys: tuple[bytes, ...]  # see `Block.keys`

    def __str__(self) -> str:
        return f"{self.harm} in {self.kind} page {self.number} of {self.path}{self.detail and ': '}{self.detail}"


def read(path: Path) -> bytes:
    """Empty if the file is gone: a running node may replace its files."""
    try:
        with path.open("rb") as file:
            return file.read(min(os.fstat(file.fileno()).st_size, FILE_BYTES_MAX))
    except FileNotFoundError:
        return b""


class Damager:
    """Damages the files of one data directory, and keeps the earlier copies that lost writes need."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._copies: dict[Path, tuple[int, list[bytes]]] = {}  # the inode, and its contents with the newest first

    def remember(self) -> None:
        """Copy the files as they are now."""
        for path in (path for file in File for path in file.paths(self._directory)):
            with suppress(FileNotFoundError):
                content, copies = read(path), self._earlier(path)
                if content not in copies[:1]:
                    self._copies[path] = path.stat().st_ino, [content, *copies][:COPIES_MAX]

    def _earlier(self, path: Path) -> list[bytes]:
        inode, copies = self._copies.get(path, (0, []))
        return copies if inode == path.stat().st_ino else []

    def damage(self, rng: random.Random, file: File, harm: Harm, kind: Kind | None = None) -> Damage | None:
        """Damage a block of `kind`, or of a random kind. Return None if the file has no block that would change."""
        contents = {path: read(path) for path in file.paths(self._directory)}
        blocks = {path: self._live_blocks(file, content) for path, content in contents.items()}
        places = [(path, block) for path in blocks for block in blocks[path] if kind in (None, block.kind)]
        rng.shuffle(places)
        # Sorting by exponential variates draws the kinds by weight, without replacement.
        order = {one: rng.expovariate(KIND_WEIGHTS.get(one, 1)) for one in Kind}
        for path, block in sorted(places, key=lambda place: order[place[1].kind]):
            old = block.content(contents[path])
            for new, detail in self._candidates(rng, harm, path, contents[path], block, blocks[path]):
                if block.is_changed_by(old, new):
                    with path.open("r+b") as opened:
                        opened.seek(block.offset)
                        opened.write(new)
                    name = str(path.relative_to(self._directory))
                    return Damage(file, name, block.kind, block.number, harm, detail, tuple(block.keys))
        return None

    def _live_blocks(self, file: File, content: bytes) -> list[Block]:
        if file is not File.JOURNAL:
            return map_pages(content).pages
        log = b"".join(read(path) for path in File.LOG.paths(self._directory))
        return map_blocks(content, stored_position(map_pages(log).records))

    def _candidates(
        self, rng: random.Random, harm: Harm, path: Path, content: bytes, block: Block, live: Sequence[Block]
    ) -> Iterator[tuple[bytes, str]]:
        """New contents for the block, each with its description."""
        old = block.content(content)
        match harm:
            case Harm.FLIPPED_BIT:
                (part,) = rng.choices(list(block.parts), [PART_WEIGHTS[part] for part in block.parts])
                at, bit = rng.randrange(*rng.choice(block.parts[part])), rng.randrange(8)
                yield old[:at] + bytes([old[at] ^ 1 << bit]) + old[at + 1 :], f"bit {bit} of byte {at} ({part})"
            case Harm.ZEROED_SECTOR:
                starts = range(0, block.size, SECTOR_BYTES)
                for at in rng.sample(starts, len(starts)):
                    yield old[:at] + bytes(SECTOR_BYTES) + old[at + SECTOR_BYTES :], f"from byte {at}"
            case Harm.ZEROED_PAGE:
                yield bytes(block.size), ""
            case Harm.MISDIRECTED_WRITE:
                for other in rng.sample(live, len(live)):
                    yield other.content(content), f"it holds {other.kind} page {other.number}"
            case Harm.LOST_WRITE:
                for age, copy in enumerate(self._earlier(path), 1):
                    if block.offset < len(copy):
                        yield block.content(copy), f"it is as in copy {age}, counted from the newest"


def remaining_faults(directory: Path, first_indexes: Mapping[int, int]) -> Iterator[str]:
    """What is wrong with the structure of the directory's LMDB files, or with their data records and log entries.

    Entries below their group's first index do not count: they stay until the journal brings their compaction to LMDB.
    """
    for file in (File.STATE, File.LOG):
        for path in file.paths(directory):
            found, name = map_pages(read(path)), path.relative_to(directory)
            yield from (f"{name}: {fault}" for fault in found.faults)
            for key, record in found.records.items():
                checked = _is_data(key) if file is File.STATE else _is_needed_entry(key, first_indexes)
                if checked and crc32(key + record[:-4]).to_bytes(4, "little") != record[-4:]:
                    yield f"{name}: the record {key!r} does not match its checksum"


def _is_data(key: bytes) -> bool:
    """The checksum of a longer key covers a part that is stored elsewhere."""
    return key.startswith(b"d") and len(key) < _LINK_BYTES


def _is_needed_entry(key: bytes, first_indexes: Mapping[int, int]) -> bool:
    if len(key) != _LOG_KEY.size:
        return False
    group, kind, index = _LOG_KEY.unpack(key)
    return bool(kind == _ENTRY and index >= first_indexes.get(group, 0))


@contextmanager
def paused(pid: int | None) -> Iterator[None]:
    """Suspend a child of this process, if there is one. All its threads have stopped when the block begins."""
    with suppress(ProcessLookupError, ChildProcessError):
        if pid is not None:
            os.kill(pid, signal.SIGSTOP)
            os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            if pid is not None:
                os.kill(pid, signal.SIGCONT)
