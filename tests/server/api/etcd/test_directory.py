"""A node's view of the etcd keyspaces while it lags, or has no replica."""

from unittest.mock import Mock

import pytest

from kvstore.base.shards import ReplicaRole, Route
from kvstore.server.api.etcd.directory import Directory
from kvstore.server.api.etcd.rpc import RpcError
from kvstore.server.meta.keyspace_names import Keyspaces
from kvstore.server.meta.policy import Grant, Policy, Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.service.availability import Availability
from kvstore.server.service.principal import Principal


@pytest.fixture
def router():
    names = Keyspaces({})
    names.learn({"red": 2})
    return Mock(keyspaces=names)


@pytest.fixture
def directory(router):
    policy = PolicyCache()
    policy.learn(Policy(1, tenants={2: Tenant(etcd=True), 3: Tenant(etcd=True)}))
    return Directory(Availability(router, lambda _: False), policy, "cluster", "d")


def test_a_node_that_lacks_a_name_selects_no_keyspace(router, directory):
    principal = Principal("both", grants=[Grant("red", "write"), Grant("blue", "write")])
    with pytest.raises(RpcError, match="has not learned of the keyspace"):
        directory.granted_to(principal)
    router.keyspaces.learn({"green": 3})
    assert directory.granted_to(principal) == "red"


def test_a_recreated_keyspace_is_another_cluster_and_must_have_the_right_kind(router, directory):
    before = directory.require("red").header(0).cluster_id
    router.keyspaces.learn({"red": 3})
    assert directory.require("red").header(0).cluster_id != before
    router.keyspaces.forget({2, 3})
    router.keyspaces.learn({"red": 4})
    with pytest.raises(RpcError, match="kvctl keyspaces create red --kind etcd"):
        directory.require("red")


@pytest.mark.parametrize(("alive", "leader"), [("abd", "a"), ("ad", None), ("bcd", None)])
def test_a_node_without_a_replica_requires_a_live_leader_and_quorum(router, directory, alive, leader):
    replicas = tuple((name, "", ReplicaRole.VOTER) for name in "abc")
    router.replica.return_value = None
    router.route_of.return_value = Route(9, 2, b"", b"", 1, 1, 1, "a", "", replicas)
    router.routes.return_value = (1, {}, [router.route_of.return_value])
    router.routing.return_value.nodes = [(name, "") for name in alive]
    assert directory.get("red").leader() == leader
