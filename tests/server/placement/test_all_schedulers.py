"""The schedulers together come to rest. Add a case for the condition that a new one acts on."""

import random
from dataclasses import replace

import pytest

from tests.server.placement.views import all_schedulers, settle, view_of, with_shards


@pytest.mark.parametrize("condition", [{}, {"lost": "c"}, {"draining": "a"}, {"zones": "xxyz"}], ids=str)
def test_no_scheduler_undoes_another(condition):
    view = with_shards(view_of("abcd", **condition), *["abc"] * 12)
    assert settle(view, all_schedulers)
    leaving = condition.get("lost", "") + condition.get("draining", "")
    assert {node for shard in view.shards.values() for node in shard.voters} == set("abcd") - set(leaving)
    assert {len(shard.voters) for shard in view.shards.values()} == {3}


@pytest.mark.parametrize("seed", range(20))
def test_load_is_balanced_around_a_node_that_may_not_lead(seed):
    rng = random.Random(seed)
    for _ in range(10):
        nodes = "abcde"[: rng.randint(4, 5)]
        view = view_of(nodes)
        for number in range(2, rng.randint(5, 12)):
            with_shards(view, "".join(rng.sample(nodes, 3)), first=number, reads=rng.choice((0, 1_500, 3_000)))
        view.put_node(replace(view.nodes["d"], **{rng.choice(("recovering", "silent")): True}))
        leaders = {shard.id: shard.leader for shard in view.shards.values()}
        for plan in settle(view, all_schedulers):
            assert plan.placement.leader != "d" or leaders[plan.shard] == "d", plan
            leaders[plan.shard] = plan.placement.leader
