"""What a node says when it has not served a request."""

from types import SimpleNamespace

import pytest

from kvstore.base.errors import NotActive, NotLeader, Overloaded, StaleRoute, Timeout, Unavailable, UpgradePending
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.rpc import Status
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.servers import EtcdCluster

LED, LEADERLESS = SimpleNamespace(has_leader=lambda: True), SimpleNamespace(has_leader=lambda: False)


@pytest.mark.parametrize("kind", [Unavailable, NotLeader, StaleRoute])
def test_no_leader_needs_a_definite_failure_and_a_node_that_knows_none(kind):
    assert errors.rpc_error(kind(), LEADERLESS).kind is errors.NO_LEADER
    assert errors.rpc_error(kind(definite=False), LEADERLESS).kind is errors.TIMED_OUT
    assert errors.rpc_error(kind(), LED).kind is errors.rpc_error(kind()).kind is errors.TIMED_OUT


@pytest.mark.parametrize("call", [LED, LEADERLESS])
def test_other_causes_keep_their_names(call):
    assert errors.rpc_error(Overloaded(), call).kind is errors.TOO_MANY_REQUESTS
    assert errors.rpc_error(Timeout(), call).kind is errors.TIMED_OUT
    for kind in (NotActive, UpgradePending):
        error = errors.rpc_error(kind("the cause"), call)
        assert (error.status, error.message) == (Status.UNAVAILABLE, "kvstore: the cause")


@pytest.mark.medium
def test_a_leader_that_cannot_serve_its_reads_in_time_says_that_they_timed_out(monkeypatch):
    with EtcdCluster(1) as cluster, GrpcClient(cluster.etcd_address("n1")) as client:
        client.call("Put", key=b"k")
        with monkeypatch.context() as patch:
            patch.setattr("kvstore.server.api.etcd.endpoint.REQUEST_TIMEOUT_MS", 100)
            patch.setattr(
                "kvstore.server.multiraft.reads.rounds.ReadRounds.want", lambda *_: None
            )  # they expire in the queue
            with GrpcClient(cluster.etcd_address("n1")) as late:
                for fields in ({}, {"range_end": b"z"}):
                    with pytest.raises(Refused) as caught:
                        late.call("Range", key=b"k", **fields)
                    assert caught.value.args == errors.TIMED_OUT
