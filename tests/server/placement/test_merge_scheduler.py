"""Small, idle adjacent shards are merged, unless they changed recently or the result would soon be split again.

Small cluster views test the rules, and model clusters (paper_cluster.py) test convergence.
"""

import random
from dataclasses import replace
from itertools import pairwise

import pytest
from msgspec.structs import replace as changed

from kvstore.base.limits import MIB
from kvstore.server.meta.settings import Thresholds
from kvstore.server.placement.execution.controller import OperatorController
from kvstore.server.placement.model.observed import ShardView
from kvstore.server.placement.model.operators import StepKind
from kvstore.server.placement.model.safety import danger
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.merge import MERGES_MAX, merge
from tests.server.placement.paper_cluster import PaperCluster, measure, uniform_cluster
from tests.server.placement.views import plans, steps_text, view_of

RULES = Thresholds(merge_after_seconds=600)


def neighbours(view: View, *voters: str, **fields: object) -> View:
    """Add adjacent shards 2, 3, ... in keyspace 1, and advance the clock so that they are not new."""
    for number, nodes in enumerate(voters, 2):
        shard = ShardView(
            id=number, keyspace=1, version=1, conf=1, voters=tuple(nodes), leader=nodes[0], data_bytes=MIB,
            start=b"\0\0\0\1%c" % number, end=b"\0\0\0\1%c" % (number + 1),
        )  # fmt: skip
        view.put_shard(replace(shard, **fields))  # type: ignore[arg-type]
    view.now += 1_000.0
    return view


def one(view: View, shard: int, **fields: object) -> View:
    view.put_shard(replace(view.shards[shard], **fields))  # type: ignore[arg-type]
    return view


def test_the_right_one_goes_into_the_left_one() -> None:
    view = neighbours(view_of("abc", rules=RULES), "abc", "bca")
    (plan,) = plans(view, merge)
    assert (plan.shard, plan.target, steps_text(plan)) == (3, 2, "&2")
    assert plan.reason == "together with shard 2 it has 2.0 MiB and 0 operations per second"
    assert view.merge_targets == {2: 3}
    assert not view.is_stable(2)
    assert not view.is_stable(3)
    view.end(3)
    assert view.is_stable(2)
    assert not view.merge_targets


@pytest.mark.parametrize(
    ("source", "target", "steps"),
    [
        ("abd", "abc", "+c ~c-d &2"),
        ("dab", "abc", "+c >b ~c-d &2"),
        ("def", "abc", "+a >e ~a-d +b >f ~b-e +c >b ~c-f &2"),
        ("d", "a", "+a ^a >a -d &2"),
    ],
)
def test_replicas_go_to_where_the_others_are(source: str, target: str, steps: str) -> None:
    rules = Thresholds(merge_after_seconds=600, replication_factor=len(source))
    view = neighbours(view_of("abcdef", rules=rules), target, source)
    (plan,) = plans(view, merge)
    assert steps_text(plan) == steps
    assert plan.steps[-1].kind == StepKind.MERGE
    view.end(3)
    assert danger(view, view.shards[3], plan) is None


@pytest.mark.parametrize(
    ("why", "fields"),
    [
        ("too large together", {"data_bytes": 15 * MIB}),
        ("busy", {"reads": Thresholds().split_load // 2}),
        ("a membership change is in progress", {"joint": True}),
        ("nobody leads it", {"leader": None}),
        ("it has a learner", {"learners": ("d",)}),
        ("another keyspace", {"keyspace": 2}),
        ("no neighbour", {"end": b"\0\0\0\1\2z"}),
    ],
)
def test_shards_that_are_not_merged(why: str, fields: dict[str, object]) -> None:
    view = one(neighbours(view_of("abcd", rules=RULES), "abc", "abc"), 2, **fields)
    assert not plans(view, merge), why


def test_a_recently_split_or_merged_shard_is_not_merged() -> None:
    view = neighbours(view_of("abc", rules=RULES), "abc", "abc")
    one(view, 2, version=2)
    assert not plans(view, merge)
    view.now += 599
    assert not plans(view, merge)
    view.now += 1
    assert plans(view, merge)


def test_no_merge_where_settings_forbid_it() -> None:
    assert not plans(neighbours(view_of("abc", rules=Thresholds(merge_bytes=0)), "abc", "abc"), merge)
    small = Thresholds(merge_after_seconds=0, split_bytes=4 * MIB)
    assert not plans(one(neighbours(view_of("abc", rules=small), "abc", "abc"), 2, data_bytes=MIB), merge), (
        "2 MiB would be half of what is split again"
    )


def test_a_node_that_is_full_or_down_receives_nothing_for_a_merge() -> None:
    for trouble in ({"full": "c"}, {"down": "c"}, {"draining": "c"}):
        view = neighbours(view_of("abcd", rules=RULES, **trouble), "abc", "abd")  # type: ignore[arg-type]
        assert not plans(view, merge)


def test_few_at_once_and_each_shard_in_one() -> None:
    view = neighbours(view_of("abc", rules=RULES), *["abc"] * 60)
    found = plans(view, merge)
    assert len(found) == MERGES_MAX
    touched = [shard for plan in found for shard in (plan.shard, plan.target)]
    assert len(set(touched)) == len(touched)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(2))
def test_small_shards_vanish_and_nothing_is_merged_and_split_to_and_fro(seed: int) -> None:
    rng = random.Random(seed)
    cluster = uniform_cluster(9, 240, rng)
    rules = replace_rules(cluster, merge_after_seconds=5.0)
    cluster.rest()
    for shard in range(2, 242):
        if rng.random() < 0.7:
            one(cluster.view, shard, data_bytes=rng.randrange(2 * MIB))
    result = measure("merge", cluster)
    view = cluster.view
    assert cluster.merges > 50
    assert result.restless == 0
    assert cluster.failed == 0
    shards = sorted(view.shards.values(), key=lambda one: one.start)
    assert all(left.end == right.start for left, right in pairwise(shards)), "a gap or an overlap"
    for left, right in pairwise(shards):
        assert left.data_bytes + right.data_bytes >= rules.merged_bytes_max
    assert not view.oversize


def replace_rules(cluster: PaperCluster, **changes: float) -> Thresholds:
    rules = changed(cluster.view.thresholds, **changes)
    cluster.view.set_rules(rules, {})
    return rules


def test_a_merge_ends_at_once_when_its_target_splits() -> None:
    view = neighbours(view_of("abc", rules=RULES), "abc", "bca")
    controller = OperatorController(view)
    operator = controller.begin(next(merge(view)))
    controller.observe()
    assert controller.running
    one(view, 2, version=2, end=view.shards[2].start + b"m")
    controller.observe()
    assert "no longer the left neighbour" in operator.error
    assert not controller.running and not view.merge_targets
