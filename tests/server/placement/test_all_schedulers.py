"""The schedulers together come to rest. Add a case for the condition that a new one acts on."""

import pytest

from tests.server.placement.views import all_schedulers, settle, view_of, with_shards


@pytest.mark.parametrize("condition", [{}, {"lost": "c"}, {"draining": "a"}, {"zones": "xxyz"}], ids=str)
def test_no_scheduler_undoes_another(condition):
    view = with_shards(view_of("abcd", **condition), *["abc"] * 12)
    assert settle(view, all_schedulers)
    leaving = condition.get("lost", "") + condition.get("draining", "")
    assert {node for shard in view.shards.values() for node in shard.voters} == set("abcd") - set(leaving)
    assert {len(shard.voters) for shard in view.shards.values()} == {3}
