"""Idle streams with `hasleader` end when the keyspace has had no leader for longer than an election."""

import asyncio
from types import SimpleNamespace

import pytest

from kvstore.server.api.etcd import errors, leader_guard
from kvstore.server.api.etcd.rpc import Method
from kvstore.server.service.availability import Availability
from kvstore.testing.polling import until
from tests.server.api.etcd.clients import GatewayClient, GrpcClient, Refused


@pytest.fixture(autouse=True)
def _check_often(monkeypatch):
    monkeypatch.setattr(leader_guard, "CHECK_SECONDS", 0.001)


async def test_one_check_serves_all_streams_and_ignores_elections():
    brief = [False] * (leader_guard.LEADERLESS_CHECKS_MAX - 1) + [True]
    answers = [*brief, *brief]
    guard = leader_guard.LeaderGuard()
    serve = guard.guard(Method("/idle", (), None, streaming=lambda *_: asyncio.Event().wait())).streaming

    def start(keyspace, has_leader, *, strict=True):
        call = SimpleNamespace(keyspace=keyspace, has_leader=has_leader, require_leader=strict)
        return asyncio.ensure_future(serve(call, None))

    others = [start("lost", lambda: False, strict=False), start("healthy", lambda: True)]
    streams = [start("lost", lambda: bool(answers) and answers.pop(0)) for _ in range(100)]
    await until(lambda: all(one.done() for one in streams))
    assert {one.exception().message for one in streams} == {errors.NO_LEADER.message}
    assert not answers and not any(one.done() for one in others)
    for one in others:
        one.cancel()
    await asyncio.wait(others)
    assert not guard._timers


def test_every_kind_of_stream_ends(etcd_cluster, prefix, monkeypatch):
    address = etcd_cluster.etcd_address("n1")
    with GrpcClient(address) as plain:
        plain.call("Campaign", name=prefix, lease=(lease := plain.call("LeaseGrant", TTL=600).ID))
    monkeypatch.setattr(Availability, "leader", lambda *_: "n1")
    with (
        GrpcClient(address, metadata=[("hasleader", "true")]) as strict,
        strict.stream("LeaseKeepAlive") as renewals,
        strict.stream("Watch") as watch,
        strict.stream("Observe") as observer,
        GatewayClient(address) as gateway,
    ):
        renewals.send(ID=987654)
        watch.send(create_request={"key": prefix})
        observer.send(name=prefix)
        headers = {"Grpc-Metadata-Hasleader": "true"}
        gateway._connection.request("POST", "/v3/watch", b'{"create_request": {"key": "aWRsZQ=="}}', headers)
        lines = gateway._connection.getresponse()
        for stream in (renewals, watch, observer):
            assert stream.receive() is not None
        monkeypatch.setattr(Availability, "leader", lambda *_: None)
        for stream in (renewals, watch, observer):
            with pytest.raises(Refused) as caught:
                stream.receive()
            assert caught.value.args == errors.NO_LEADER
        assert errors.NO_LEADER.message.encode() in lines.read()
    with GrpcClient(address) as plain:
        plain.call("LeaseRevoke", ID=lease)
