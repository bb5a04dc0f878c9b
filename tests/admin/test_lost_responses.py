"""A keyspace change whose response was lost is not reported as having had no effect."""

import pytest

from kvstore.base.errors import KVError, Unavailable
from tests.service.secured import secured


async def test_limits_and_deletion_report_an_unknown_outcome(monkeypatch):
    async with secured() as api:
        admin = api.cluster.nodes["n1"].admin
        await admin.keyspaces.create("shop", None)
        at_leader = admin.at_leader

        async def lose_response(shard, operation, *rest, **options):
            response = await at_leader(shard, operation, *rest, **options)
            if operation in ("set_tenant", "delete_keyspace"):
                raise Unavailable("no answer")
            return response

        monkeypatch.setattr(admin, "at_leader", lose_response)
        for change in (lambda: admin.tenants.update("shop", {"rate_limit": 1}), lambda: admin.keyspaces.delete("shop")):
            with pytest.raises(KVError) as raised:
                await change()
            assert not raised.value.definite
        assert [row["name"] for row in await admin.keyspaces.all()] == ["default"]
