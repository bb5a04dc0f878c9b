"""One fault in any block of the journal: recovery returns every acknowledged record, or says what it has lost."""

import contextlib
import random
from collections import Counter

import pytest

from jepsen.memory.journal import MemoryFiles
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.log.journal import BLOCK_BYTES, FAR_MARK_RECORDS, check_unused, recover
from tests.storage.journals import STAMP, new_journal, sound, write

SECTOR_BYTES = 512
EPOCH = 2
Place = tuple[int, int]  # segment, offset


class RecordingFiles(MemoryFiles):
    def __init__(self) -> None:
        super().__init__()
        self.before: dict[Place, bytes] = {}  # what each block held before its last write

    def write(self, segment: int, offset: int, data: bytes) -> None:
        for at in range(offset, offset + len(data), BLOCK_BYTES):
            self.before[segment, at] = bytes(self.segments[segment][at : at + BLOCK_BYTES]).ljust(BLOCK_BYTES, b"\0")
        super().write(segment, offset, data)


def written(rng: random.Random):
    """Segments that were reused, grown and shrunk. Returns them, the number that LMDB has, and the later writes."""
    files = RecordingFiles()
    for epoch in range(1, EPOCH + 1):
        journal, stored, writes = new_journal(files, epoch), 0, []
        for number in range(1, rng.randint(2, 30)):
            size = rng.choice((0, 50, 50, 3_000, 9_000, 9_000, 40_000))
            writes.append(write(epoch * 100 + number, size=size, count=rng.randint(0, 2)))
            journal.append(writes[-1:])
            if rng.random() < 0.3:
                journal.release(stored := rng.randint(stored, number))
    return files, stored, writes[stored:]


def faults(files: RecordingFiles, place: Place, rng: random.Random):
    """Yield (kind, {place: new block})."""

    def block(at: Place) -> bytes:
        return bytes(files.segments[at[0]][at[1] : at[1] + BLOCK_BYTES])

    places = [(number, at) for number, one in enumerate(files.segments) for at in range(0, len(one), BLOCK_BYTES)]
    for limit in (56, BLOCK_BYTES):
        flipped = bytearray(block(place))
        flipped[rng.randrange(limit)] ^= 1 << rng.randrange(8)
        yield "bit", {place: bytes(flipped)}
    for at in (0, rng.randrange(0, BLOCK_BYTES, SECTOR_BYTES)):
        yield "sector", {place: block(place)[:at] + bytes(SECTOR_BYTES) + block(place)[at + SECTOR_BYTES :]}
    yield "block", {place: bytes(BLOCK_BYTES)}
    yield "lost", {place: files.before[place]}
    tagged = [one for one in places if block(one).startswith(b"KVJ")]
    for source in rng.sample(tagged, min(3, len(tagged))):
        yield "copied", {place: block(source)}
    # The write misses its own place. If it hit the last mark instead, no trace of the last record would remain.
    target = rng.choice([one for one in places if not block(one).startswith(b"KVJM")])
    yield "misdirected", {place: files.before[place], target: block(place)}


def outcome(files: MemoryFiles, stored: int, expected: list) -> str:
    try:
        found = recover(files, stamp=STAMP, epoch=EPOCH, stored=stored)
    except DirectoryLost as error:
        assert error.file.startswith("log/journal")
        return "lost"
    assert [one.writes[0].head for one in found] == [one.head for one in expected]
    for record, original in zip(found, expected, strict=True):
        assert (record.writes[0].records == original.records) == sound(record) == record.whole
    return "intact" if all(one.whole for one in found) else "damaged entries"


@pytest.mark.parametrize("seed", range(12))
def test_no_fault_in_one_block_goes_unnoticed(seed: int) -> None:
    rng = random.Random(seed)
    files, stored, expected = written(rng)
    intact = [bytes(one) for one in files.segments]
    outcomes: Counter[str] = Counter()
    places = [(number, at) for number, one in enumerate(intact) for at in range(0, len(one), BLOCK_BYTES)]
    for place in places:
        for kind, blocks in list(faults(files, place, rng)):
            for (segment, at), block in blocks.items():
                files.segments[segment][at : at + BLOCK_BYTES] = block
            result = outcome(files, stored, expected)
            outcomes[result] += 1
            if place[1] == 0 and kind not in ("misdirected", "lost"):
                assert result == "intact", (kind, place)
            for segment, at in blocks:
                files.segments[segment][at : at + BLOCK_BYTES] = intact[segment][at : at + BLOCK_BYTES]
    assert outcomes["intact"]
    assert bool(outcomes["lost"]) or not expected


@pytest.mark.parametrize("blocks", [8, 64])
def test_a_wiped_end_hides_only_a_few_records(blocks: int) -> None:
    files = MemoryFiles()
    journal = new_journal(files, blocks=blocks)
    for number in range(1, 30):
        journal.append([write(number, size=50, count=1)])
        intact = files.segments[-1]
        for at in range(BLOCK_BYTES, len(intact), BLOCK_BYTES):
            files.segments[-1] = intact[:at] + bytes(len(intact) - at)
            with contextlib.suppress(DirectoryLost):
                assert number - len(recover(files, stamp=STAMP, epoch=1, stored=0)) < FAR_MARK_RECORDS
        files.segments[-1] = intact
        assert len(recover(files, stamp=STAMP, epoch=1, stored=0)) == number


def test_damaged_header_of_an_unused_segment_loses_nothing_and_is_written_again() -> None:
    files = MemoryFiles()
    new_journal(files)
    intact = bytes(files.segments[0])
    files.segments[0][:BLOCK_BYTES] = bytes(BLOCK_BYTES)
    assert recover(files, stamp=STAMP, epoch=1, stored=0) == []
    new_journal(files, 2)
    assert files.segments[0] == intact


@pytest.mark.parametrize("content", ["zeros", "another segment"])
def test_last_segment_that_is_replaced_whole_is_lost(content: str) -> None:
    files = MemoryFiles()
    journal = new_journal(files)
    while len(files.segments) < 2:
        journal.append([write(journal.number + 1)])
    files.segments[1][:] = bytes(len(files.segments[1])) if content == "zeros" else files.segments[0]
    with pytest.raises(DirectoryLost, match="segment 1 of the journal"):
        recover(files, stamp=STAMP, epoch=1, stored=0)


def test_log_that_has_lost_its_journal_position_is_noticed() -> None:
    files = MemoryFiles()
    journal = new_journal(files, 2)
    check_unused(files, stamp=STAMP)
    assert recover(files, stamp=STAMP, epoch=1, stored=7) == []  # a crash before LMDB has recorded the new epoch
    journal.append([write(1)])
    with pytest.raises(DirectoryLost, match="older than its journal"):
        recover(files, stamp=STAMP, epoch=1, stored=7)
    with pytest.raises(DirectoryLost, match="older than its journal"):
        check_unused(files, stamp=STAMP)
