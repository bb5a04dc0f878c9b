"""What a new node says about itself."""

import pytest

from tests.server.api.etcd.clients import GrpcClient
from tests.server.api.etcd.servers import EtcdCluster


@pytest.mark.medium
def test_an_empty_keyspace_has_a_size_that_tools_can_divide_by():
    with EtcdCluster(1) as cluster, GrpcClient(cluster.etcd_address("n1")) as client:
        empty = client.call("Status")
        assert empty.dbSize == empty.dbSizeInUse > 0
        client.call("Put", key=b"key", value=b"value")
        assert client.call("Status").dbSize > empty.dbSize
