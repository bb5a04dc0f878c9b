"""Servers and clients for the tests of the etcd API. They block, because the shared cluster has its own thread."""

import os

# Other tests in this process fork, only to exec. grpcio's fork handlers would restart its threads in each child and
# log to the child's stderr. It reads these variables on import.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
os.environ["GRPC_VERBOSITY"] = "NONE"

import asyncio
import itertools
import shutil

import pytest

from tests.server.api.etcd.clients import GrpcClient
from tests.server.api.etcd.servers import EtcdCluster, run_etcd

_prefixes = itertools.count()


def pytest_asyncio_loop_factories(item):
    """The few asynchronous tests here use asyncio's loop, unlike those of the parent folder."""
    return {"asyncio": asyncio.new_event_loop}


@pytest.fixture(scope="package")
def etcd_cluster():
    """Three nodes that serve the keyspace "etcd". Tests may compact it, but must not stop nodes."""
    with EtcdCluster() as cluster:
        yield cluster


@pytest.fixture
def etcd(etcd_cluster):
    """A gRPC client of the shared cluster. A test that makes the replicas diverge fails here, not in a later test."""
    with GrpcClient(etcd_cluster.etcd_address("n1")) as client:
        yield client
    etcd_cluster.wait_agreed()


@pytest.fixture
def prefix():
    """A key prefix that no other test uses."""
    return b"/test-%d/" % next(_prefixes)


@pytest.fixture(scope="module")
def real_etcd(tmp_path_factory):
    """HOST:PORT of an initially empty etcd."""
    if not shutil.which("etcd"):
        pytest.skip("etcd is not installed")
    with run_etcd(tmp_path_factory.mktemp("etcd")) as address:
        yield address
