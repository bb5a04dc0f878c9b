"""A cluster whose disks the tests damage. Each test waits for the repair, so they can share it."""

import pytest

import tests.server.api.etcd.conftest  # noqa: F401  # configures grpcio before its import
from tests.cli.conftest import wait_members
from tests.damage.disks import SETTINGS, rest
from tests.server.api.etcd.servers import EtcdCluster


@pytest.fixture(scope="package")
def cluster():
    with EtcdCluster(3, **SETTINGS) as running:
        wait_members(running, 3)
        rest(running, "n1", "PATCH", "settings", {"rebalance": False})
        yield running
