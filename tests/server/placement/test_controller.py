"""The operator controller: step completion from the view, timeouts, refusals, cancellation, cooldowns and safety."""

import random
from dataclasses import replace
from typing import Any

import pytest

from kvstore.server.meta.settings import DEFAULTS, Thresholds, changed
from kvstore.server.placement.execution.controller import UNANSWERED_SECONDS_MAX, OperatorController
from kvstore.server.placement.model.moves import add, make_plan, remove, transfer
from kvstore.server.placement.model.moves import replace as replaced
from kvstore.server.placement.model.observed import Health
from kvstore.server.placement.model.operators import STEP_SECONDS_MAX, Kind, Plan, State, Step, StepKind
from kvstore.server.placement.model.safety import danger, has_quorum, relies_on
from kvstore.server.placement.model.view import View
from kvstore.server.placement.schedulers.repair import LEARNER_SECONDS_MAX
from tests.server.placement.paper_cluster import PaperCluster
from tests.server.placement.views import steps_text, view_of, with_shards


def move(view: View, away: str = "a", to: str = "d") -> Plan:
    return replaced(view, view.shards[2], away=away, to=to, kind=Kind.REPLICAS, reason="a test")


def test_steps_are_done_when_the_view_shows_it() -> None:
    view = with_shards(view_of("abcd"), "abc")
    controller = OperatorController(view)
    operator = controller.begin(move(view))
    assert steps_text(operator.plan) == "+d >b ~d-a"
    assert controller.observe() == []
    view.put_shard(replace(view.shards[2], learners=("d",)))
    assert controller.observe() == [operator]
    assert operator.step == Step(StepKind.TRANSFER, "b")
    view.put_shard(replace(view.shards[2], leader="c"))
    assert controller.observe() == []  # the leader is not the transfer's target
    view.put_shard(replace(view.shards[2], leader="b", voters=("a", "b", "c", "d"), learners=(), joint=True))
    assert controller.observe() == [operator]
    view.put_shard(replace(view.shards[2], voters=("b", "c", "d"), joint=True))
    assert controller.observe() == []  # still in the joint configuration
    assert operator.state == State.RUNNING
    view.put_shard(replace(view.shards[2], joint=False))
    controller.observe()
    assert operator.state == State.DONE
    assert list(controller.ended) == [operator]
    assert not view.running
    assert [text for _, text in operator.history] == [
        "started: a test",
        "add learner done",
        "transfer leader done",
        "swap done",
        "done",
    ]


def test_a_removal_that_was_decided_about_other_replicas_is_given_up() -> None:
    """One of four replicas is surplus. If a different one is removed first, the operator must fail to keep three."""
    view = with_shards(view_of("abcd"), "abcd")
    controller = OperatorController(view)
    plan = remove(view, view.shards[2], node="c", kind=Kind.REPAIR, reason="a test")
    assert plan is not None
    operator = controller.begin(plan)
    view.put_shard(replace(view.shards[2], voters=("a", "b", "c"), conf=view.shards[2].conf + 2))
    assert controller.observe() == []
    assert operator.state == State.FAILED
    assert "since this operator was planned" in operator.error
    assert not view.running


def test_time_outs_and_rest() -> None:
    view = with_shards(view_of("abcd"), "abc")
    controller = OperatorController(view)
    operator = controller.begin(move(view))
    controller.refused(operator, "no leader", final=False)
    controller.refused(operator, "no leader", final=False)
    view.now += STEP_SECONDS_MAX[StepKind.ADD_LEARNER] + 1
    controller.observe()
    assert operator.state == State.FAILED
    assert "no leader" in operator.error
    assert [text for _, text in operator.history].count("refused: no leader") == 1
    assert not view.is_stable(2)
    assert not view.rests(2), "repair need not wait for what balance failed at"
    view.now += 3_600
    assert view.is_stable(2)


def test_a_repair_that_failed_is_not_tried_again_at_once() -> None:
    view = with_shards(view_of("abcd", lost="c"), "abc")
    controller = OperatorController(view)
    (operator,) = controller.decide()
    controller.refused(operator, "no", final=True)
    assert view.rests(2)
    assert controller.decide() == []
    view.now += 3_600
    assert [steps_text(one.plan) for one in controller.decide()] == ["+d ~d-c"]


def test_a_newcomer_that_the_leader_cannot_reach_gives_way_to_another() -> None:
    """The new replica's node is up and reports; only its link to the leader is cut."""
    view = with_shards(view_of("abcde", draining="c"), "abc")
    controller = OperatorController(view)
    (operator,) = controller.decide()
    assert steps_text(operator.plan) == "+d ~d-c"
    view.put_shard(replace(view.shards[2], learners=("d",), behind=("d",)))
    view.now += 600
    controller.observe()
    assert operator.state == State.RUNNING, "a snapshot may take long"
    view.put_shard(replace(view.shards[2], silent=("d",), behind=()))
    controller.observe()
    assert operator.state == State.RUNNING
    view.now += UNANSWERED_SECONDS_MAX + 1
    controller.observe()
    assert (operator.state, operator.error) == (State.FAILED, "d does not answer the shard's leader")
    view.now += 60
    (removal,) = controller.decide()
    assert steps_text(removal.plan) == "-d"
    view.put_shard(replace(view.shards[2], learners=(), silent=()))
    controller.observe()
    assert [steps_text(one.plan) for one in controller.decide()] == ["+e ~e-c"]


def test_a_target_that_goes_out_of_service_ends_it_at_once() -> None:
    view = with_shards(view_of("abcd"), "abc")
    controller = OperatorController(view)
    operator = controller.begin(move(view))
    view.put_node(replace(view.nodes["d"], draining=True))
    controller.observe()
    assert (operator.state, operator.error) == (State.FAILED, "d is no longer in service")


def test_the_steps_of_a_cancelled_operator_are_undone() -> None:
    rules = Thresholds(rest_seconds=0)
    view = with_shards(view_of("abcd", rules=rules), "abc")
    controller = OperatorController(view)
    operator = controller.begin(move(view))
    view.put_shard(replace(view.shards[2], learners=("d",)))
    controller.observe()
    assert controller.cancel(operator.id) is operator
    assert controller.cancel(operator.id) is None
    assert (operator.state, view.running) == (State.CANCELLED, {})
    assert controller.decide() == []  # an administrator may be adding the learner manually
    view.now += LEARNER_SECONDS_MAX
    (next_one,) = controller.decide()
    assert steps_text(next_one.plan) == "-d"


def test_a_shard_that_fails_again_and_again_rests_longer() -> None:
    view = with_shards(view_of("abcd"), "abc")
    controller = OperatorController(view)
    rests = []
    for _ in range(12):
        controller.refused(controller.begin(move(view)), "no", final=True)
        began = view.now
        while not view.is_stable(2):
            view.now += 1
        rests.append(view.now - began)
    assert rests == sorted(rests)
    assert rests[0] < 10
    assert 300 < rests[-1] < 1_000


def test_important_ones_first() -> None:
    """With a limit of one operator, repair takes priority over drain and balance."""
    view = view_of("abcdef", lost="c", draining="b", rules=Thresholds(operators_max=1))
    with_shards(view, "abd", "adb", "acd", *["ade"] * 9)
    assert [operator.plan.kind for operator in OperatorController(view).decide()] == [Kind.REPAIR]


@pytest.mark.parametrize(
    ("plan", "objection"),
    [
        (lambda v, s: add(v, s, to="b", kind=Kind.REPAIR, reason=""), "a second replica on b"),
        (lambda v, s: transfer(v, s, to="d", kind=Kind.LEADERS, reason=""), "d cannot lead"),
        (
            lambda v, s: make_plan(v, s, Kind.LOAD, [Step(StepKind.REMOVE, "a")], ("b", "c"), "b", ""),
            "remove the leader",
        ),
        (lambda v, s: make_plan(v, s, Kind.LOAD, [Step(StepKind.PROMOTE, "d")], ("a",), "a", ""), "no learner"),
        (lambda v, s: make_plan(v, s, Kind.LOAD, [Step(StepKind.REMOVE, "c")], ("a", "c"), "a", ""), "do not lead"),
    ],
)
def test_unsafe_plans_do_not_begin(plan: object, objection: str) -> None:
    view = with_shards(view_of("abcd"), "abc")
    made = plan(view, view.shards[2])  # type: ignore[operator]
    said = danger(view, view.shards[2], made)
    assert said is not None
    assert objection in said
    with pytest.raises(AssertionError, match="shard 2"):
        OperatorController(view).begin(made)


def test_the_last_majority_is_not_removed() -> None:
    view = with_shards(view_of("abcd", down="c"), "abc")
    plan = remove(view, view.shards[2], node="b", kind=Kind.REPAIR, reason="")
    assert plan is not None
    assert danger(view, view.shards[2], plan) == "no quorum after: remove b"


@pytest.mark.parametrize(
    ("nodes", "voters", "removed", "relied"),
    [
        ({}, "abc", "", ""),
        ({}, "ab", "", "ab"),
        ({}, "a", "", "a"),
        ({}, "abcd", "", ""),
        ({"down": "b"}, "abc", "", "ac"),
        ({"down": "b"}, "ab", "", ""),  # the majority is already lost, so there is no quorum to protect
        ({"removed": "b"}, "abc", "b", "ac"),
        ({}, "abc", "b", "ac"),  # just removed; the view does not show it yet
        ({}, "abcde", "b", ""),
        ({}, "abcde", "bc", "ade"),
    ],
)
def test_which_nodes_a_shard_relies_on(nodes: dict[str, Any], voters: str, removed: str, relied: str) -> None:
    view = with_shards(view_of("abcdef", **nodes), voters)
    assert "".join(node for node in "abcdef" if relies_on(view, node, removed)) == relied


@pytest.mark.parametrize(("absent", "relied"), [("b", "ac"), ("bc", "a"), ("d", "")])
def test_a_shard_relies_on_the_others_as_soon_as_a_node_has_failed(absent: str, relied: str) -> None:
    view = with_shards(view_of("abcdef"), "abc")
    assert "".join(node for node in "abcdef" if relies_on(view, node, (), absent)) == relied


def test_a_removal_is_given_up_when_it_would_cost_the_quorum_by_now() -> None:
    """While a surplus fourth voter is being removed, other voters fail or are removed."""
    view = with_shards(view_of("abcd"), "abcd")
    controller = OperatorController(view)
    (operator,) = controller.decide()
    assert steps_text(operator.plan) == "-d"
    view.put_node(replace(view.nodes["c"], health=Health.DOWN, down_since=view.now))
    controller.observe()
    assert operator.state == State.RUNNING  # two of a, b, c are up
    view.put_node(replace(view.nodes["c"], health=Health.UP, down_since=0.0))
    controller.observe()
    shard = replace(view.shards[2], voters=("a", "b", "d"))
    view.put_shard(shard)  # c was removed manually
    view.put_node(replace(view.nodes["b"], health=Health.DOWN, down_since=view.now))
    controller.observe()
    assert (operator.state, "quorum" in operator.error) == (State.FAILED, True)


def test_settings_have_names_and_bounds() -> None:
    assert changed(DEFAULTS, {"dead_after_seconds": 12.5, "rebalance": False}).dead_after_seconds == 12.5
    assert not changed(DEFAULTS, {"rebalance": False}).rebalance
    for wrong in (
        {"nonsense": 1},
        {"replication_factor": 0},
        {"split_bytes": "1000000000"},
        {"rebalance": 0},
        {"disk_used_max": 1.5},
    ):
        with pytest.raises(Exception, match="setting"):
            changed(DEFAULTS, wrong)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(25))
def test_random_clusters_stay_safe_and_come_to_rest(seed: int) -> None:
    """Nodes fail, recover, are drained, are removed and join at random while operators run.

    In every round, no shard has two replicas on one node and no operator costs a shard its quorum. In the end the
    cluster converges.
    """
    rng = random.Random(seed)
    cluster = PaperCluster(Thresholds(rest_seconds=5, dead_after_seconds=30))
    view = cluster.view
    nodes = [cluster.add_node(number, zone=rng.choice("xyz")) for number in range(rng.randint(4, 9))]
    for shard in range(1, rng.randint(5, 40)):
        cluster.add_shard(shard, rng.sample(nodes, rng.randint(1, min(5, len(nodes)))), rng.randint(0, 60 << 20))
    for _ in range(60):
        _disturb(cluster, rng)
        before = {shard.id: shard for shard in view.shards.values()}
        cluster.round()
        for shard in view.shards.values():
            assert len(set(shard.nodes)) == len(shard.nodes)
            old = before.get(shard.id)
            if old is not None and has_quorum(view, old):
                assert has_quorum(view, shard), (old, shard)
    for node in view.nodes.values():
        if node.health == Health.DOWN:
            cluster.change_node(node.id, health=Health.UP)
    cluster.rest()
    for shard in view.shards.values():
        if has_quorum(view, shard):
            assert shard.learners == ()
            assert not any(map(view.is_removed, shard.voters))


def _disturb(cluster: PaperCluster, rng: random.Random) -> None:
    view = cluster.view
    node = view.nodes[rng.choice(sorted(view.nodes))]
    dice = rng.random()
    if dice < 0.05 and sum(one.health == Health.UP for one in view.nodes.values()) > 3:
        cluster.change_node(node.id, health=Health.DOWN, down_since=view.now)
    elif dice < 0.15 and node.health == Health.DOWN:
        cluster.change_node(node.id, health=Health.UP)
    elif dice < 0.18 and sum(one.in_service for one in view.nodes.values()) > 4:
        cluster.change_node(node.id, draining=True)
    elif dice < 0.20 and len(view.serving()) > 4:
        cluster.change_node(node.id, health=Health.REMOVED)
    elif dice < 0.25 and len(view.nodes) < 12:
        cluster.add_node(len(view.nodes), zone=rng.choice("xyz"))
