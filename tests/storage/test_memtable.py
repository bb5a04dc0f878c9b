"""The memtable behaves like a sorted dictionary with tombstones. The tests use enough keys to seal and merge runs."""

import gc
import random
from collections.abc import Sequence
from typing import Any

import pytest

from kvstore.storage.protocol import Record
from kvstore.storage.state import memtable
from kvstore.storage.state.memtable import RUN_KEYS_MAX, TAIL_KEYS_MAX, MemTable


def record(number: int) -> Record:
    return Record(b"%d" % number, number, number, 1)


def filled(count: int, seed: int) -> tuple[MemTable, dict[bytes, Record | None]]:
    rng = random.Random(seed)
    table, expected = MemTable(), dict[bytes, Record | None]()
    for number in range(count):
        key = b"%07d" % rng.randrange(count * 2)
        value = None if rng.random() < 0.2 else record(number)
        table.put(key, value)
        expected[key] = value
    return table, expected


@pytest.mark.parametrize("count", [0, 1, TAIL_KEYS_MAX - 1, TAIL_KEYS_MAX * 3, RUN_KEYS_MAX * 3])
def test_windows_are_slices_of_the_sorted_keys(count: int) -> None:
    table, expected = filled(count, seed=count)
    assert table.data == expected
    order = sorted(expected)
    rng = random.Random(1)
    for _ in range(100):
        start, end = sorted(b"%07d" % rng.randrange(count * 2 + 2) for _ in range(2))
        inside = [key for key in order if start <= key < end]
        size = rng.choice((1, 7, 100, 5_000))
        for reverse in (False, True):
            keys, complete = table.window(start, end, count=size, reverse=reverse)
            assert keys == (inside[-size:] if reverse else inside[:size])
            assert complete <= (len(inside) <= size)
            assert complete or len(keys) == size


@pytest.mark.parametrize("count", [0, 1, 700, RUN_KEYS_MAX * 3])
def test_ordered_chunks_are_all_keys_in_order(count: int) -> None:
    table, expected = filled(count, seed=2)
    table.seal()
    chunks = list(table.ordered_chunks(256))
    assert [key for chunk in chunks for key in chunk] == sorted(expected)
    assert all(0 < len(chunk) <= 256 for chunk in chunks)


def test_keys_that_were_written_in_order_come_in_long_chunks() -> None:
    """Their runs are disjoint, so each step advances only one of them."""
    table = MemTable()
    for first in range(0, 12 * RUN_KEYS_MAX, 1_000):
        table.put_many(dict.fromkeys(b"%07d" % number for number in range(first, first + 1_000)))
    table.seal()
    assert len(table.runs) < 20
    assert len(list(table.ordered_chunks(256))) < len(table.data) / 100


def test_no_step_sorts_much() -> None:
    table, expected = filled(RUN_KEYS_MAX * 6, seed=3)
    assert max(map(len, table.runs)) <= RUN_KEYS_MAX
    assert sum(map(len, table.runs)) <= len(expected)
    assert len(table.runs) < 20


@pytest.mark.parametrize("reverse", [False, True])
def test_a_window_looks_at_few_keys_where_each_run_has_its_own(reverse: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs are disjoint after bulk loads.

    Taking more from every run until one has enough would read much of the table.
    """
    looked: list[int] = []

    def counted(spans: Any, taken: Sequence[int], reverse: bool) -> tuple[list[bytes], int | None]:
        looked.append(sum(taken))
        return without_gap(spans, taken, reverse)

    without_gap = memtable._without_gap
    monkeypatch.setattr(memtable, "_without_gap", counted)
    table = MemTable()
    keys = [b"%07d" % number for number in range(8 * RUN_KEYS_MAX)]
    for key in keys:
        table.put(key, None)
    assert len(table.runs) >= 8
    assert table.window(b"", b"\xff", count=2_000, reverse=reverse) == (
        keys[-2_000:] if reverse else keys[:2_000], False
    )  # fmt: skip
    assert max(looked) < 3 * 2_000
    assert len(looked) < 8


def test_windows_between_puts() -> None:
    """A scan sorts the tail, and keys added later must still be found."""
    rng = random.Random(4)
    table, expected = MemTable(), dict[bytes, Record | None]()
    for number in range(3_000):
        key = b"%05d" % rng.randrange(5_000)
        table.put(key, record(number))
        expected[key] = record(number)
        if number % 10 == 0:
            assert table.window(b"", b"\xff", count=10_000, reverse=False) == (sorted(expected), True)


def test_forget_range() -> None:
    table, expected = filled(5_000, seed=5)
    forgotten = table.forget_range(b"0002000", b"0008000")
    kept = {key: value for key, value in expected.items() if not b"0002000" <= key < b"0008000"}
    assert table.data == kept
    assert len(forgotten) == 2 * (len(expected) - len(kept)), "keys and records"
    fresh = MemTable()
    for key, value in kept.items():
        fresh.put(key, value)
    assert table.bytes == fresh.bytes
    table.put(b"0005000", record(1))
    table.put(b"0005001", None)
    assert table.window(b"0002000", b"0008000", count=10_000, reverse=False) == ([b"0005000", b"0005001"], True)
    table.seal()
    assert [key for chunk in table.ordered_chunks(100) for key in chunk] == sorted(table.data)
    assert table.forget_range(b"0002000", b"0008000") == [b"0005000", b"0005001", record(1), None]
    assert (table.data, table.bytes) == (kept, fresh.bytes)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_window_passes_what_was_undone(reverse: bool) -> None:
    """The window skips any number of undone keys, even if one run has more of them than were requested."""
    table = MemTable()
    for number in range(5_000):
        held = table.put(b"%05d" % number, record(number))
        if 10 <= number < 4_990:
            table.undo(b"%05d" % number, held)
    kept = [b"%05d" % number for number in (*range(10), *range(4_990, 5_000))]
    for count in (1, 5, 12, 20, 30):
        keys, complete = table.window(b"", b"9", count=count, reverse=reverse)
        assert keys == (kept[-count:] if reverse else kept[:count])
        assert complete or len(keys) == count


def test_bytes_follow_the_values() -> None:
    table = MemTable()
    table.put(b"a", Record(bytes(1_000), 1, 1, 1))
    full = table.bytes
    table.put(b"a", None)
    assert table.bytes == full - 1_000
    table.put(b"a", Record(bytes(500), 1, 1, 1))
    assert table.bytes == full - 500
    assert table.commands == 3


def test_dismantle_goes_in_small_steps() -> None:
    table, _ = filled(10_000, seed=6)
    table.seal()
    before, steps = len(table.data), 0
    for _ in table.dismantle():
        assert before - len(table.data) <= 256
        before = len(table.data)
        steps += 1
    assert steps > 20
    assert not table.data
    assert not table.runs


def test_the_order_of_keys_is_nothing_for_the_garbage_collector() -> None:
    table, _ = filled(10_000, seed=7)
    gc.collect()
    assert table.runs
    assert not any(map(gc.is_tracked, table.runs))
