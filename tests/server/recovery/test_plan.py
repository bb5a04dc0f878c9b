"""Recovery keeps the most advanced copy of each shard without a majority, and refuses plans with gaps or overlaps."""

from typing import Any

import msgspec
import pytest

from kvstore.base.shards import ShardDescriptor, keyspace_prefix, keyspace_range
from kvstore.server.recovery.plan import ID_STEP, Fate, NoPlan, make_plan
from kvstore.server.recovery.survey import NodeSurvey, ReplicaSurvey

THREE = ((1, 2, 3), (), (), (), False)


def descriptor(group: int, start: str = "", end: str = "") -> ShardDescriptor:
    keyspace = 0 if group == 1 else 1
    low, high = keyspace_range(keyspace)
    prefix = keyspace_prefix(keyspace)
    return ShardDescriptor(
        group, keyspace, prefix + start.encode() if start else low, prefix + end.encode() if end else high, 3, 4, ()
    )


def replica(group: int, replica_id: int, last: int = 50, term: int = 5, **other: Any) -> ReplicaSurvey:
    start, end = other.pop("range", ("", ""))
    fields = {
        "usable": True,
        "term": term,
        "commit": 40,
        "last_index": last,
        "last_term": term,
        "applied": 40,
        "conf_state": THREE,
        "descriptor": descriptor(group, start, end),
    }
    return ReplicaSurvey(group=group, replica_id=replica_id, **{**fields, **other})


def node(number: int, *replicas: ReplicaSurvey, cluster: str = "old", next_id: int = 3) -> NodeSurvey:
    return NodeSurvey(cluster=cluster, node=f"id{number}", name=f"n{number}", replicas=replicas, next_id=next_id)


def fates(*surveys: NodeSurvey) -> dict[int, dict[str, Fate]]:
    return {shard.group: shard.fates for shard in make_plan(surveys, new_cluster="new").shards}


def reasons(*surveys: NodeSurvey) -> str:
    with pytest.raises(NoPlan) as caught:
        make_plan(surveys, new_cluster="new")
    return "\n".join(caught.value.reasons)


def test_one_of_three_continues_alone() -> None:
    plan = make_plan([node(1, replica(1, 1), replica(2, 1, stamp=77))], new_cluster="new")
    assert (plan.cluster, plan.new_cluster, plan.nodes) == ("old", "new", {"id1": "n1"})
    assert [(one.group, one.fates, one.keeper_id, one.unsure, one.cut) for one in plan.shards] == [
        (1, {"id1": Fate.KEEP}, 1, 10, 0),
        (2, {"id1": Fate.KEEP}, 1, 10, 0),
    ]
    assert plan.lost == list(plan.shards)


def test_ids_begin_above_what_any_survivor_has_seen() -> None:
    """The meta group may recover from a survivor that has seen fewer ids."""
    one, two = node(1, replica(1, 1), replica(2, 1), next_id=8), node(2, replica(1, 2), replica(2, 2), next_id=9)
    for surveys in ((one, two), (two, one)):
        assert make_plan(surveys, new_cluster="new").next_id == 9 + ID_STEP


def test_two_of_three_are_a_majority() -> None:
    both = {"id1": Fate.LEAVE, "id2": Fate.LEAVE}
    assert fates(node(1, replica(1, 1), replica(2, 1)), node(2, replica(1, 2), replica(2, 2))) == {1: both, 2: both}


def test_a_majority_of_members_that_may_have_changed_since() -> None:
    """A majority of the shard's current members may have been lost."""
    changed = replica(2, 1, applied=39, reshaped_at=40)
    text = reasons(node(1, replica(1, 1), changed), node(2, replica(1, 2), replica(2, 2, applied=39)))
    assert "shard 2 on n1: a membership change, split or merge at index 40 is committed but not flushed" in text
    found = fates(node(1, replica(1, 1), changed), node(2, replica(1, 2), replica(2, 2, applied=40)))
    assert found[2] == {"id1": Fate.LEAVE, "id2": Fate.LEAVE}, "another one has flushed it"


def test_a_learner_and_a_former_member_are_no_majority() -> None:
    conf = ((1, 3, 5), (2,), (), (), False)
    older = replica(2, 1, conf_state=conf, applied=39)
    found = fates(node(1, replica(1, 1), older), node(2, replica(1, 2), replica(2, 2)))
    assert found[2] == {"id1": Fate.LEAVE, "id2": Fate.LEAVE}, "the newer membership counts"
    newest = replica(2, 1, last=51, conf_state=conf, applied=45)
    found = fates(node(1, replica(1, 1), newest), node(2, replica(1, 2), replica(2, 2)))
    assert found[2] == {"id1": Fate.KEEP, "id2": Fate.DROP}


def test_a_joint_membership_needs_both_halves() -> None:
    conf = ((1, 2, 3), (), (1, 4, 5), (), True)
    one, two = replica(2, 1, conf_state=conf), replica(2, 2, conf_state=conf)
    found = fates(node(1, replica(1, 1), one), node(2, replica(1, 2), two))
    assert sorted(found[2].values()) == [Fate.DROP, Fate.KEEP]
    four = replica(2, 4, conf_state=conf)
    found = fates(node(1, replica(1, 1), one), node(2, replica(1, 2), two), node(4, four))
    assert set(found[2].values()) == {Fate.LEAVE}


FIVE = ((1, 2, 3, 4, 5), (), (), (), False)


@pytest.mark.parametrize(
    ("first", "second", "keeper"),
    [
        ({"last": 50, "term": 5}, {"last": 60, "term": 4}, "id1"),  # as in Raft, the term outranks the log length
        ({"last": 50, "term": 5}, {"last": 51, "term": 5}, "id2"),
        ({"last": 50, "term": 5}, {"last": 90, "term": 9, "damaged": True}, "id1"),
        ({"last": 50, "term": 5}, {"last": 90, "term": 9, "usable": False, "why": "x"}, "id1"),
    ],
)
def test_the_most_advanced_continues(first: dict[str, Any], second: dict[str, Any], keeper: str) -> None:
    one = node(1, replica(1, 1, conf_state=FIVE), replica(2, 1, conf_state=FIVE, **first))
    two = node(2, replica(1, 2, conf_state=FIVE), replica(2, 2, conf_state=FIVE, **second))
    for surveys in ((one, two), (two, one)):
        found = fates(*surveys)[2]
        assert found == {"id1": Fate.DROP, "id2": Fate.DROP} | {keeper: Fate.KEEP}


def test_the_log_is_cut_at_a_change_that_may_be_uncommitted() -> None:
    (_, shard) = make_plan([node(1, replica(1, 1), replica(2, 1, reshaped_at=45))], new_cluster="new").shards
    assert (shard.unsure, shard.cut) == (4, 6)
    assert "a membership change, split or merge at index 40 is committed but not flushed" in reasons(
        node(1, replica(1, 1), replica(2, 1, reshaped_at=40, applied=39))
    )


def test_entries_that_another_survivor_knows_as_committed_are_not_cut() -> None:
    one = node(1, replica(1, 1, conf_state=FIVE), replica(2, 1, last=60, conf_state=FIVE, reshaped_at=45))
    other = replica(2, 2, last=55, conf_state=FIVE, applied=50, commit=50)
    (_, shard) = make_plan([one, node(2, replica(1, 2, conf_state=FIVE), other)], new_cluster="new").shards
    assert (shard.keeper, shard.last_index, shard.cut) == ("id2", 55, 0)


def test_ranges_that_no_survivor_holds() -> None:
    assert "no survivor has the cluster's records" in reasons(node(1, replica(2, 1)))
    assert "no survivor has the keys from" in reasons(node(1, replica(1, 1)))
    left, right = replica(2, 1, range=("", "g")), replica(7, 1, range=("m", ""))
    text = reasons(node(1, replica(1, 1), left, right))
    assert "no survivor has the keys from b'\\x00\\x00\\x00\\x01g' to b'\\x00\\x00\\x00\\x01m'" in text
    assert fates(node(1, replica(1, 1), left, right, replica(8, 1, range=("g", "m")))).keys() == {1, 2, 7, 8}


def test_a_keyspace_without_any_replica() -> None:
    one = msgspec.structs.replace(node(1, replica(1, 1), replica(2, 1)), keyspaces={"default": 1, "orders": 5})
    assert "no survivor has the keys from b'\\x00\\x00\\x00\\x05'" in reasons(one)


def test_a_copy_of_before_a_split_that_others_know_of() -> None:
    old, child = replica(2, 2), replica(7, 1, range=("m", ""))
    assert "predates a split or a merge" in reasons(node(1, replica(1, 1), child), node(2, replica(1, 2), old))


def test_surveys_that_do_not_belong_together() -> None:
    assert "different clusters" in reasons(node(1, replica(1, 1)), node(2, cluster="other"))
    assert "one node twice" in reasons(node(1, replica(1, 1)), node(1, replica(1, 1)))


def corrupt(group: int, replica_id: int, **other: Any) -> ReplicaSurvey:
    return replica(group, replica_id, usable=False, corrupt=True, why="a record is missing", **other)


def test_an_intact_replica_is_kept_although_corrupt_ones_are_ahead() -> None:
    surveys = [
        node(1, replica(1, 1), corrupt(2, 1, last=60, commit=57, revision=900)),
        node(2, replica(1, 2), replica(2, 2)),
        node(3, replica(1, 3), ReplicaSurvey(group=2, replica_id=3, usable=False, corrupt=True, why="emptied")),
    ]
    (shard,) = make_plan(surveys, new_cluster="new").lost
    assert shard.fates == {"id1": Fate.DROP, "id2": Fate.KEEP, "id3": Fate.DROP}
    assert (shard.missed, shard.revision) == (7, 900)
    assert shard.corrupt == {"id1": "a record is missing", "id3": "emptied"}


def test_a_keyspace_that_only_a_corrupt_replica_knows_is_not_dropped_silently() -> None:
    other = ShardDescriptor(9, 5, *keyspace_range(5), 1, 1, ())
    text = reasons(node(1, replica(1, 1), replica(2, 1), corrupt(9, 1, descriptor=other)))
    assert text.startswith("shard 9 has only damaged copies (n1: a record is missing)")
