"""Keyspaces get equal time from a FairQueue."""

from collections import Counter

import pytest

from kvstore.server.resources.fair_queue import FairQueue


def serve(queue, costs, times):
    """Each item is queued again during its turn."""
    used = Counter()
    for _ in range(times):
        keyspace = queue.pop()
        queue.add(keyspace, keyspace)
        queue.charge(costs[keyspace])
        used[keyspace] += costs[keyspace]
    return used


def test_many_items_and_long_ones_gain_nothing():
    queue = FairQueue()
    for keyspace in [1] * 50 + [2]:
        queue.add(keyspace, keyspace)
    used = serve(queue, {1: 4_000, 2: 100}, 10_000)
    assert used[1] == pytest.approx(used[2], rel=0.01)


def test_an_idle_keyspace_saves_up_no_credit():
    queue = FairQueue()
    queue.add(1, 1)
    serve(queue, {1: 1}, 1_000)
    queue.add("late", "late")
    assert serve(queue, {1: 1, "late": 1}, 11) == {"late": 6, 1: 5}


def test_items_keep_their_order_unless_one_is_put_first():
    queue, order = FairQueue(), []
    for item in "abc":
        queue.add(1, item, first=item == "c")
    while queue:
        order.append(queue.pop())
        queue.charge(1)
    assert order == ["c", "a", "b"]
