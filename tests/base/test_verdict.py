"""The verdict, as a function of records."""

import pytest

from kvstore.base.verdict import Absent, Routed, judge
from tests.cli.sample_documents import replica, status

NAMES = ("n1", "n2", "n3")


def records(**changes):
    """Three nodes with shards 1 and 2, which n1 leads. `changes` has fields of shard 2's replica, or None, by node."""
    statuses = []
    for number, name in enumerate(NAMES, 1):
        fields = {"replica_id": number}
        if name == "n1":
            fields |= {"role": "leader"} | {"peers": peers()}
        change = changes.get(name, {})
        held = [replica(1, **fields), *([] if change is None else [replica(2, **fields | change)])]
        statuses.append(status(*held, name=name, node_id=name))
    return statuses


def peers(n2="following", n3="following", *, voter=True):
    return [
        {"node": "n2", "node_id": "n2", "replica_id": 2, "voter": True, "pace": n2},
        {"node": "n3", "node_id": "n3", "replica_id": 3, "voter": voter, "pace": n3},
    ]


def said(verdict):
    return verdict["state"], [(one["kind"], one["nodes"], one["shards"]) for one in verdict["reasons"]]


HEALTHY = ("healthy", [])
N3_NOT_FOLLOWING = ("degraded", [("not_following", ["n3"], [2])])
ELECTING = {"role": "candidate", "leader": None, "term": 3}


def test_a_healthy_cluster():
    expected = {"state": "healthy", "text": "3 nodes, 2 shards, healthy", "reasons": [], "unreached": []}
    assert judge(records()) == expected


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"n1": {"peers": peers(n3="behind")}, "n3": {"commit": 90, "applied": 90}}, "it lacks entries"),
        ({"n1": {"peers": peers(n3="silent")}}, "it does not answer the leader"),
        ({"n1": {"peers": peers(n3="silent")}, "n3": None}, "it does not answer the leader"),
        ({"n1": {"peers": peers(n3="silent")}, "n3": {"replica_id": 9}}, "it does not answer the leader"),
        ({"n1": {"peers": [peers()[0], peers()[1] | {"node_id": "former"}]}}, "its node does not answer"),
        ({"n1": {"peers": peers()[:1]}, "n3": {"following": False, "leader": None}}, "not a member"),
        ({"n3": {"following": False}}, "it has not applied"),
        ({"n3": {"following": False, "leader": None}}, "it knows no leader"),
        ({"n3": {"damaged": True}}, "it has lost part of its log"),
        *(({"n3": {"condition": one}}, one) for one in ("damaged", "witness", "corrupt", "diverged", "of 0.9")),
        ({"n1": {"peers": peers(voter=False)}, "n3": {"role": "failed", "condition": "stopped"}}, "stopped"),
    ],
)
def test_a_replica_that_does_not_follow_is_named(changes, cause):
    verdict = judge(records(**changes))
    assert said(verdict) == N3_NOT_FOLLOWING
    assert verdict["reasons"][0]["text"].startswith("n3 does not follow in shard 2: ")
    assert cause in verdict["reasons"][0]["text"]


@pytest.mark.parametrize(
    "changes",
    [
        {"n3": {"applied": 90_000, "commit": 90_000, "term": 5}},  # its record was taken later
        {"n3": None},  # it has not applied a split yet
        {"n1": {"role": "follower"}, "n2": ELECTING},
        {"n1": {"peers": peers(voter=False)}, "n3": {"role": "learner", "applied": 0}},
        {"n1": {"peers": peers()[:1]}},  # it has not noticed its removal yet
        {"n1": None, "n2": None, "n3": {"following": False, "retired": True}},  # it missed a merge
    ],
)
def test_ordinary_changes_raise_no_alarm(changes):
    assert said(judge(records(**changes), (), {2: Routed("n1", NAMES), 7: Routed("n1", NAMES)})) == HEALTHY


def test_the_leader_of_the_highest_term_counts():
    deposed = {"role": "leader", "term": 1, "peers": peers("silent")[:1]}
    assert said(judge(records(n1={"peers": peers(n3="silent")}, n3=deposed))) == N3_NOT_FOLLOWING


@pytest.mark.parametrize("changes", [{"n3": ELECTING | {"following": False}}])
def test_an_election_that_lasts_is_an_outage(changes):
    assert said(judge(records(n1=ELECTING, **changes))) == ("unavailable", [("no_leader", list(NAMES), [2])])


def test_a_witness_votes_and_a_stopped_replica_does_not():
    stopped = {"role": "failed", "problem": "damaged data on disk"}
    assert judge(records(n2=stopped, n3=stopped))["reasons"][0]["kind"] == "no_quorum"
    assert judge(records(n2=stopped, n3=stopped | {"witness": True}))["state"] == "degraded"


def test_nodes_that_are_down():
    n1, n2, n3 = records()
    routes = {1: Routed("n1", NAMES), 2: Routed("n1", NAMES)}
    verdict = judge([n1, n2], [Absent("n3")], routes)
    assert said(verdict) == ("degraded", [("down", ["n3"], []), ("not_following", ["n3"], [1, 2])])
    assert verdict["unreached"] == ["n3"]
    assert said(judge([n1], [Absent("n2"), Absent("n3")], routes))[1][0] == ("no_quorum", ["n1"], [1, 2])
    assert said(judge([n2, n3], [Absent("n1")], routes))[1][0] == ("no_leader", ["n2", "n3"], [1, 2])
    routes[5] = Routed("n3", ["n3"])
    assert said(judge([n1, n2], [Absent("n3")], routes))[1][0] == ("no_leader", [], [5])


def test_a_node_that_could_not_be_asked_is_neither_healthy_nor_down():
    verdict = judge(records()[1:], [Absent("n1", is_alive=True, why="it did not answer in time")])
    assert said(verdict) == ("unknown", [("unchecked", ["n1"], [])])
    assert verdict["reasons"][0]["text"] == "no details of n1: it did not answer in time"
    assert judge(records(), knows_members=False)["state"] == "unknown"
    assert judge([])["state"] == "unavailable"


def test_a_replaced_member():
    n1, n2, n3 = records()
    assert said(judge([n1, n2, n3], [Absent("n3", "former")])) == HEALTHY
    assert judge([n1 | {"replacing": ["id3"]}, n2], [Absent("n3", "id3")])["reasons"][0]["kind"] == "replacing"


@pytest.mark.parametrize(
    ("fields", "kind"),
    [
        ({"health": {"state": "unhealthy", "reasons": [{"kind": "disk_full", "text": "it is full"}]}}, "disk_full"),
        ({"health": {"state": "unhealthy", "reasons": [{"kind": "of 0.9", "text": "it sulks"}]}}, "unhealthy"),
        ({"disk": {"findings": [{"shard": 0, "repaired_ms": 0}]}}, "damage"),
        ({"isolated": True}, "isolated"),
        ({"memory": {"budget_bytes": 1, "used_bytes": 2}}, "memory"),
    ],
)
def test_a_node_that_is_unwell(fields, kind):
    n1, n2, n3 = records()
    assert said(judge([n1, n2 | fields, n3])) == ("degraded", [(kind, ["n2"], [])])


def test_keys_without_a_replica_count_once_every_node_misses_them():
    statuses = [one | {"incomplete_keyspaces": ["shop"]} for one in records()]
    assert said(judge(statuses)) == ("unavailable", [("no_replica", [], [])])
    assert said(judge(statuses, (), {5: Routed("removed", ["removed"])}))[1][0] == ("no_leader", [], [5])
    statuses[0]["incomplete_keyspaces"] = []
    assert said(judge(statuses)) == HEALTHY


def test_a_second_process_counts_while_it_is_seen():
    seen = {"name": "n2", "address": "h:2", "second_address": "h:9", "age_ms": 900}
    (reason,) = judge([one | {"duplicates": [seen]} for one in records()])["reasons"]
    assert (reason["kind"], reason["text"]) == ("duplicate", "n2 at h:2 has a second process at h:9")
    assert said(judge([one | {"duplicates": [seen | {"age_ms": 60_000}]} for one in records()])) == HEALTHY
