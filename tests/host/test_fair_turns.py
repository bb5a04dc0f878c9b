"""Keyspaces get equal parts of the apply budget."""

from collections import Counter

import pytest

from kvstore.host.fair_turns import FairTurns


def test_many_shards_and_large_entries_gain_nothing():
    waiting = dict.fromkeys(range(50), 1) | {50: 2}
    turns, served, budget = FairTurns(), Counter(), [0]
    for _ in range(1_000):
        budget[0] = 1_024
        for group in turns.order(list(waiting.items()), lambda: budget[0]):
            if budget[0] <= 0:
                break
            keyspace = waiting[group] = waiting.pop(group)
            cost = 4_000 if keyspace == 1 else budget[0]
            served[keyspace] += cost
            budget[0] -= cost
    assert served[1] == pytest.approx(served[2], rel=0.01)
