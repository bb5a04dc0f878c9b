"""How `kvctl status` and `kvstore dev` combine the nodes' statuses."""

from kvstore import __version__
from kvstore.cli.cluster_status import NodeView, changes, node_view, shard_views
from tests.cli.sample_documents import replica, status


def node(name: str, *replicas: tuple[int, str, int]) -> NodeView:
    rows = [replica(shard, role=role, term=term) for shard, role, term in replicas]
    return node_view(status(*rows, name=name), address=f"h:{name}")


def down(name: str) -> NodeView:
    return NodeView(name, f"h:{name}", up=False)


def test_a_view_shows_the_status() -> None:
    view = node("n1", (3, "leader", 3), (2, "leader", 3), (1, "follower", 3))
    assert (view.name, view.uptime_seconds, view.version, view.leads) == ("n1", 1.5, __version__, [2, 3])
    assert [one["applied"] for one in view.replicas] == [7, 7, 7]


def test_a_node_without_a_status_has_no_details() -> None:
    view = down("n1")
    assert (view.uptime_seconds, view.version, view.replicas) == (None, "", [])


def test_the_higher_term_wins() -> None:
    (shard,) = shard_views([node("n1", (2, "leader", 3)), node("n2", (2, "leader", 4)), node("n3", (2, "follower", 4))])
    assert (shard.leader, shard.term) == ("n2", 4)


def test_a_node_that_is_down_leads_nothing() -> None:
    (shard,) = shard_views([down("n1"), node("n2", (2, "follower", 3))])
    assert (shard.leader, shard.term) == (None, 3)


def test_changes_are_reported_once() -> None:
    start = [down("n1"), down("n2")]
    both = [node("n1", (2, "leader", 2)), node("n2", (2, "follower", 2))]
    lost = [down("n1"), node("n2", (2, "candidate", 3))]
    again = [down("n1"), node("n2", (2, "leader", 3))]
    assert changes(start, both) == ["n1 is up at http://h:n1", "n2 is up at http://h:n2", "n1 leads shard 2 in term 2"]
    assert changes(both, both) == []
    assert changes(both, lost) == ["n1 does not answer", "shard 2 has no leader"]
    assert changes(lost, again) == ["n2 leads shard 2 in term 3"]
