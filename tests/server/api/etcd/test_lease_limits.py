"""Lease calls on every front end, while their keyspace is at a limit."""

import pytest

from kvstore.base.errors import RateLimited
from kvstore.client import QuotaExceeded, SyncClient
from kvstore.server.api.etcd.lease import OWN_FRAME_RENEWALS_MIN, RENEWALS_MAX, UnreadRenewals
from kvstore.server.api.etcd.rpc import Status
from kvstore.server.quotas.tenant_usage import LEASE_BYTES
from kvstore.server.service.service import Service
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.gateway_support import fetch
from tests.server.api.etcd.servers import EtcdCluster


@pytest.fixture
def cluster():
    with EtcdCluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with GrpcClient(cluster.etcd_address("n1")) as client:
        yield client


def rest(cluster, method, path, body=None):
    return fetch(cluster.address("n1"), f"/v1/{path}", body, {"Content-Type": "application/json"}, method=method)


def keep_alive(client, leases):
    with client.stream("LeaseKeepAlive") as stream:
        for lease in leases:
            stream.send(ID=lease)
        stream.finish()
        return list(iter(stream.receive, None))


def test_writes_of_leases_succeed_while_reads_are_refused(client, monkeypatch):
    async def refuse(*_, **__):
        raise RateLimited("no reads")

    revision = client.call("Put", key=b"k").header.revision
    monkeypatch.setattr(Service, "query", refuse)
    granted = [client.call("LeaseGrant", TTL=600) for _ in range(2 * OWN_FRAME_RENEWALS_MIN)]
    renewed = keep_alive(client, [one.ID for one in granted])
    assert [(one.ID, one.TTL) for one in renewed] == [(one.ID, 600) for one in granted]
    revoked = client.call("LeaseRevoke", ID=granted[0].ID)
    assert {one.header.revision for one in (*granted, *renewed, revoked)} == {revision}


@pytest.mark.parametrize("limit", ["quota", "count"])
def test_at_a_limit_only_grants_are_refused(cluster, client, monkeypatch, limit):
    leases = [client.call("LeaseGrant", TTL=600).ID for _ in range(4)]
    if limit == "quota":
        assert rest(cluster, "PATCH", "keyspaces/etcd", {"quota_bytes": 4 * LEASE_BYTES})[0] == 200
    else:
        monkeypatch.setattr("kvstore.server.service.tenants.KEYSPACE_LEASES_MAX", 4)

    def refused():
        return rest(cluster, "POST", "leases/etcd?ttl=600")[1].get("reason") == QuotaExceeded.reason

    eventually(refused)
    with pytest.raises(Refused, match="space exceeded") as caught:
        client.call("LeaseGrant", TTL=600)
    assert caught.value.code == Status.RESOURCE_EXHAUSTED
    assert keep_alive(client, leases[:1])[0].TTL == 600
    assert rest(cluster, "POST", f"leases/etcd/{leases[0]}/renew")[0] == 200
    with SyncClient(cluster.address("n1"), keyspace="etcd") as kv:
        with pytest.raises(QuotaExceeded):
            kv.grant_lease(600)
        assert kv.renew_lease(leases[0]) == 600
        assert all(kv.revoke_lease(one.id) for one in kv.leases())
    eventually(lambda: not refused())


@pytest.mark.parametrize(("pattern", "expected"), [("1", True), ("1111110", True), ("1100", False), ("0", False)])
def test_bursts_are_not_a_backlog(pattern, expected):
    backlog = UnreadRenewals()
    found = [backlog.exists(at / 10, unread=pattern[at % len(pattern)] == "1") for at in range(100)]
    assert set(found[50:]) == {expected}


@pytest.mark.slow
@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
def test_a_backlog_on_any_node_delays_expiry_at_the_leader(etcd_cluster, monkeypatch, node):
    holds = []
    monkeypatch.setattr("kvstore.server.replica.lease_clock.LeaseClock.expect_renewals", lambda _, ms: holds.append(ms))
    with GrpcClient(etcd_cluster.etcd_address(node)) as client:
        lease = client.call("LeaseGrant", TTL=600).ID
        monkeypatch.setattr(UnreadRenewals, "exists", lambda *_, unread: True)
        eventually(lambda: keep_alive(client, [lease] * 2 * RENEWALS_MAX) and holds)
