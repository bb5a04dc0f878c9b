"""A cluster with TLS and authentication, and REST calls that administer its keyspaces."""

import contextlib
import http.client
import itertools
import json

import pytest

from kvstore.server.config.node import Phase
from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.system.private_files import create_private
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import Refused
from tests.server.api.etcd.gateway_support import fetch

ROOT = "root-token-for-the-etcd-tenant-tests"
CA = make_ca()
_names = (f"user{number}" for number in itertools.count())


def write_files(folder, **contents):
    for name, data in contents.items():
        with create_private(folder / name) as file:
            file.write(data)
    return {name: folder / name for name in contents}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A shared listener, and one each for the keyspaces red and blue. They accept TLS and plaintext."""
    folder, node = tmp_path_factory.mktemp("tenants"), make_node(CA, "node", ["127.0.0.1"])
    with ThreadedCluster(
        2,
        etcd_listen=("127.0.0.1:0", "127.0.0.1:0=red", "127.0.0.1:0=blue"),
        root_tokens=(ROOT,),
        audit_log=folder / "audit",
        tls_mode=Phase.ACCEPT,
        **write_files(folder, tls_ca=CA.cert, tls_cert=node.cert, tls_key=node.key),
    ) as cluster:
        yield cluster


def administer(cluster, method, path, body=None):
    """Returns once every node has the resulting policy."""
    headers = {"Authorization": f"Bearer {ROOT}", "Content-Type": "application/json"}
    status, document = fetch(cluster.address("n1"), f"/v1/{path}", body, headers, method=method)
    assert status < 300, document
    eventually(lambda: len({node.admin.policy.cache.current.version for node in cluster.nodes.values()}) == 1)
    return document


def create(cluster, *keyspaces, name=None, access="write", prefix="", **fields):
    grants = [{"keyspace": keyspace, "access": access, "prefix": prefix} for keyspace in keyspaces]
    return administer(cluster, "POST", "tokens", {"name": name or next(_names), "grants": grants, **fields}).get(
        "token"
    )


def refusal(client, method, **fields):
    try:
        client.call(method, **fields)
    except Refused as error:
        return error.message.removeprefix("etcdserver: ")
    return None


def rest(cluster, method, path, body=None):
    with contextlib.closing(http.client.HTTPConnection(cluster.address("n1"))) as connection:
        connection.request(method, f"/v1/{path}", body and json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return json.load(response)
