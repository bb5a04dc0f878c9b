"""One keyspace's clients cannot take all of a node's connections, through any front end."""

import http.client
import json
import os
import socket
import sys
from contextlib import ExitStack, closing

import psutil
import pytest

from kvstore.client import KVError, SyncClient
from kvstore.server.api.http.sockets import VANISHED_SECONDS
from kvstore.server.config.node import split_address
from kvstore.server.resources.memory import Memory
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import GrpcClient, Refused
from tests.server.api.etcd.gateway_support import fetch
from tests.server.api.etcd.servers import EtcdCluster

SLOTS, SHARE = 20, 18


def is_served(exits, address, *request):
    connection = exits.enter_context(closing(http.client.HTTPConnection(*split_address(address), timeout=10)))
    connection.request(*request)
    response = connection.getresponse()
    response.read()
    assert response.status in (200, 404, 429)
    return response.status != 429


def rest(exits, cluster):
    return is_served(exits, cluster.address("n1"), "GET", "/v1/kv/etcd/k")


def gateway(exits, cluster):
    return is_served(exits, cluster.etcd_address("n1"), "POST", "/v3/kv/range", json.dumps({"key": "aw=="}))


def grpc(exits, cluster):
    try:
        return bool(exits.enter_context(GrpcClient(cluster.etcd_address("n1"))).call("Range", key=b"k"))
    except Refused:
        return False


def stream(exits, cluster):
    try:
        return exits.enter_context(SyncClient(cluster.address("n1"), keyspace="etcd", timeout=2)).get("k") is None
    except KVError:
        return False


@pytest.mark.parametrize("connects", [rest, gateway, grpc, stream])
def test_other_keyspaces_and_administrators_still_connect(connects, monkeypatch):
    monkeypatch.setattr(Memory, "connections_max", lambda *_, **__: SLOTS)
    with EtcdCluster(1) as cluster, ExitStack() as exits:
        with ExitStack() as crowd:
            assert all(connects(crowd, cluster) for _ in range(SHARE))
            for refused in (rest, gateway, grpc, stream):
                with ExitStack() as attempt:
                    assert not refused(attempt, cluster)
            change = "/v1/keyspaces/etcd", {"quota_bytes": 10**9}, {"Content-Type": "application/json"}
            eventually(lambda: fetch(cluster.address("n1"), *change, method="PATCH")[0] == 200, seconds=10)
            with SyncClient(cluster.address("n1")) as other:
                other.put("k", "v")
        eventually(lambda: connects(exits, cluster))


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP options")
def test_accepted_connections_end_when_the_other_host_vanishes():
    with EtcdCluster(1) as cluster, ExitStack() as exits:
        assert rest(exits, cluster)
        assert grpc(exits, cluster)
        ports = {split_address(address)[1] for address in (cluster.address("n1"), cluster.etcd_address("n1"))}
        accepted = [one for one in psutil.Process().net_connections() if one.raddr and one.laddr.port in ports]
        assert {one.laddr.port for one in accepted} == ports
        for one in accepted:
            with socket.socket(fileno=os.dup(one.fd)) as copy:
                assert copy.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                assert copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) < VANISHED_SECONDS
                assert copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == VANISHED_SECONDS * 1_000
