"""What a log can prove about the age of its entries after a restart."""

import asyncio

import pytest

from kvstore.base.clock import boot_clock_id
from kvstore.storage.log.horizon import LEAD_MS
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.protocol import LogWrite
from raft.types import Entry, HardState


class Starts:
    def __init__(self, path):
        self.path, self.now_ms, self.count, self.store = path, 1_000, 0, None

    def restart(self, after_ms, scope="boot"):
        if self.store is not None:
            self.store.close()
        self.now_ms += after_ms
        self.count += 1
        self.store = LmdbLogStore(self.path, loop=asyncio.get_running_loop(), on_fatal=pytest.fail)
        self.store.keep_horizon(scope=scope, start=self.count, boot_ms=lambda: self.now_ms)
        return self.store.open_group(1, verify_from=0)

    async def write(self, *indexes, term=1, **more):
        done = asyncio.Event()
        entries = [Entry(index=index, term=term, data=b"x") for index in indexes]
        self.store.submit([LogWrite(1, entries=entries, **more)], done.set)
        await done.wait()


@pytest.fixture
async def starts(tmp_path):
    starts = Starts(tmp_path)
    starts.restart(0)
    await starts.write(1, 2, 3)
    yield starts
    starts.store.close()


async def test_only_entries_from_before_the_start_are_proven(starts):
    log = starts.restart(60_000)
    await starts.write(4)
    assert [log.known_at(index) for index in (1, 3, 4)] == [1_000 + LEAD_MS, 1_000 + LEAD_MS, None]
    assert starts.restart(60_000).known_at(4) == 61_000 + LEAD_MS


async def test_a_write_without_entries_does_not_move_the_horizon(starts):
    starts.restart(60_000)
    await starts.write(hard_state=HardState(term=2))
    assert starts.restart(60_000).known_at(3) == 1_000 + LEAD_MS


async def test_replaced_entries_are_not_proven(starts):
    log = starts.restart(60_000)
    await starts.write(2, 3, term=2)
    assert [log.known_at(index) for index in (1, 2, 3)] == [1_000 + LEAD_MS, None, None]


async def test_a_snapshot_is_as_new_as_its_arrival(starts):
    log = starts.restart(60_000)
    await starts.write(reset=(2, 5))
    assert log.known_at(2) is None
    assert starts.restart(60_000).known_at(2) == 61_000 + LEAD_MS


async def test_another_boot_proves_nothing(starts):
    assert starts.restart(60_000, scope="next boot").known_at(1) is None


def test_the_boot_clock_is_named_by_the_boot_and_the_time_namespace(tmp_path):
    assert boot_clock_id(tmp_path) == ""
    names = []
    for name, text in [
        ("sys/kernel/random/boot_id", "one\n"),
        ("sys/kernel/random/boot_id", "two\n"),
        ("self/timens_offsets", "monotonic 0 0\nboottime 0 0\n"),
        ("self/timens_offsets", "monotonic 0 0\nboottime 86400 0\n"),
    ]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        names.append(boot_clock_id(tmp_path))
    assert len({"", *names}) == 5
