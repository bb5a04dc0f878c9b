"""A node asks as few peers as it can to confirm the reads of all its shards."""

from types import SimpleNamespace

from kvstore.server.multiraft.reads.rounds import ReadRounds


class Led:
    """A group of three that node "a" leads."""

    is_leader = True
    environment = SimpleNamespace(node="a")

    def __init__(self, group, followers):
        self.group = group
        self.node_of = dict(enumerate(followers, 2))
        self.raw = SimpleNamespace(conf_state=(), voter_peers=(2, 3), has_quorum_without=lambda gone: len(gone) < 2)


def asked(*groups, late="", down=""):
    rounds = ReadRounds(SimpleNamespace(is_alive=lambda node: node not in down))
    replicas = {group: Led(group, followers) for group, followers in enumerate(groups)}
    for node in late:
        rounds.pass_over([node])
    for replica in replicas.values():
        rounds.quorum(replica)
    rounds.consolidate(replicas)
    return "".join(node for replica in replicas.values() for node in rounds.quorum(replica).values())


def test_groups_move_to_peers_that_are_asked_anyway():
    assert asked("cg", "df", "fg", "gh") == "gffg"
    assert asked("bc", "de") == "bd"


def test_no_group_moves_to_a_peer_that_is_late_or_down():
    assert asked("bc", "cd", down="d") == "cc"
    assert asked("bc", "cd", down="d", late="c") == "bc"
    assert asked("bc", "cd", down="cd") == "bc"
