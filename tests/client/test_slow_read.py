"""The error of a read that its leader was too slow to answer."""

import pytest

from kvstore.base.errors import Unavailable
from kvstore.server.replica import read_path
from kvstore.testing import LocalCluster


async def test_it_does_not_claim_that_there_is_no_leader(monkeypatch):
    async with LocalCluster(1) as cluster, cluster.client() as kv:
        await kv.put("k", "v")
        monkeypatch.setattr(read_path, "serve_bulk", lambda replica, in_slice=False: None)
        with pytest.raises(Unavailable, match=r"no answer within the deadline|deadline expired"):
            await kv.scan_page(timeout=0.3)
