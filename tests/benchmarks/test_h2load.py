"""h2load sees HTTP 200 whatever a call's result, so the driver must count only work that was done."""

import pytest

from benchmarks import etcd, h2load
from benchmarks.grpc_client import GrpcError, connect
from benchmarks.subjects import etcd_api
from kvstore.server.api.etcd import messages as pb
from kvstore.testing import LocalCluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not h2load.installed(), reason=f"h2load is not installed (Debian: {h2load.PACKAGE})"),
]
SECONDS = 0.05


async def test_only_right_responses_count(monkeypatch):
    async with LocalCluster(1, etcd_listen=("127.0.0.1:0",)) as cluster:
        address = await etcd.leader_of([cluster.etcd_address()])
        with pytest.raises(GrpcError, match="wrong value"):
            await etcd_api.gets([address], [], (1, 1), SECONDS)
        with pytest.raises(GrpcError, match="only 0 wrote"):  # the comparison fails without the key
            await etcd_api.updates([address], [], (1, 1), SECONDS)
        await etcd_api.fill([address], 20)
        with pytest.raises(GrpcError, match="page at key 0 is wrong"):
            await etcd_api.first_pages([address], [], 21, SECONDS)
        assert (await etcd_api.first_pages([address], [], 20, SECONDS)).rate > 0
        for load in etcd_api.gets, etcd_api.updates:
            sample = await load([address], [], (2, 3), SECONDS)
            assert sample.rate > 0
            assert 0 < sample.p50 <= sample.p99

        async with connect(address) as connection:
            success = await etcd.put(connection, b"key")

        async def succeeds(*_):
            return success

        monkeypatch.setattr(h2load, "_call", succeeds)  # only the calls of the round fail: they have no key
        with pytest.raises(GrpcError, match="but 0 bytes arrived"):
            await h2load.measure(address, h2load.Load(etcd.PUT, pb.PutRequest(value=b"v").SerializeToString()), SECONDS)
