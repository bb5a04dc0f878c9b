"""A timer queue agrees with a dictionary under random operations, and knows when it has counted its timers."""

import random

import pytest

from kvstore.server.replica import timer_queue


@pytest.mark.parametrize("seed", range(3))
def test_against_a_dictionary(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timer_queue, "PARTITION_MAX", 16)
    rng, queue, model = random.Random(seed), timer_queue.TimerQueue(timer_queue.TimerPool()), {}
    for serial in range(2_000):
        key, now = bytes([rng.randrange(200)]), rng.randrange(100)
        taken = queue.take(now, 5)
        assert len(taken) == min(5, sum(one[0] <= now for one in model.values()))
        assert all(model[one[1]] == one and one[0] <= now for one in taken)
        if rng.random() < 0.05:
            right = queue.split(key)
            assert len(right) == sum(one >= key for one in model)
            queue.absorb(key, right)
        elif rng.random() < (0.8 if serial < 1_000 else 0.1):
            model[key] = (rng.randrange(100), key, serial)
            queue.set(model[key], now)
        elif model.pop(key, None):
            queue.remove(key)
        queue.put_back(taken)
        assert (len(queue), queue.get(key)) == (len(model), model.get(key))
        assert queue.earliest() == min((one[0] for one in model.values()), default=None)


def test_timers_are_counted_once_every_range_was_read_or_found_damaged() -> None:
    queue = timer_queue.TimerQueue(timer_queue.TimerPool(), unread=True)
    assert not queue.is_counted
    queue.on_read(b"", b"b", [(5, b"a", 1)], 0, keep_due=False)
    assert not queue.is_counted
    queue.on_damage(b"b", b"b", 60_000)
    assert not queue.is_counted
    queue.on_read(b"b\0", None, [(5, b"c", 3)], 0, keep_due=False)
    assert (queue.is_counted, queue.has_unread, len(queue)) == (True, True, 2)
