"""How long the client waits for a connection to open."""

import asyncio

from jepsen.sim.loop import simulated
from kvstore.client import Client
from kvstore.client.network.dialling import DIAL_SECONDS, DIAL_SECONDS_MAX
from tests.client.fake_cluster import Cluster
from tests.client.fake_transport import MemoryConnector


class SlowConnector(MemoryConnector):
    """Records how long each attempt to reach the first node lasted."""

    def __init__(self, cluster, seconds):
        super().__init__(cluster)
        self.address, self.seconds, self.waits = cluster.nodes["n1"].address, seconds, []

    async def dial(self, address):
        now = asyncio.get_running_loop().time
        began = now()
        try:
            await asyncio.sleep(self.seconds)
        finally:
            if address == self.address:
                self.waits.append(round(now() - began, 1))
        return await super().dial(address)


@simulated
async def test_handshakes_that_are_all_slow_still_complete():
    """As when hundreds of clients open TLS connections at once."""
    connector = SlowConnector(Cluster(), seconds=4)
    async with Client(connector.address, connector=connector, timeout=30) as kv:
        await kv.put("a", "1")
        assert await kv.get("a") == b"1"
    assert connector.waits == [DIAL_SECONDS, 2 * DIAL_SECONDS, 4]


@simulated
async def test_the_wait_for_a_silent_address_is_bounded():
    connector = SlowConnector(Cluster(), seconds=3_600)
    async with Client(connector.address, connector=connector, timeout=60) as kv:
        put = asyncio.ensure_future(kv.put("a", "1"))
        await asyncio.sleep(40)
        connector.seconds = 0
        await put
    assert max(connector.waits) == DIAL_SECONDS_MAX
