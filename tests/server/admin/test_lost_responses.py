"""An administrative change whose response was lost is not reported as having had no effect."""

import pytest

from kvstore.base.errors import KVError, NotFound, Unavailable
from kvstore.server.admin import node_admin
from kvstore.server.admin.peers import calls
from tests.server.service.secured import secured


async def test_limits_and_deletion_report_an_unknown_outcome(monkeypatch):
    async with secured() as api:
        admin = api.cluster.nodes["n1"].admin
        await admin.keyspaces.create("shop", None)
        at_leader = admin.at_leader

        async def lose_response(shard, call, **options):
            response = await at_leader(shard, call, **options)
            if call.operation in (calls.set_tenant, calls.delete_keyspace):
                raise Unavailable("no answer")
            return response

        monkeypatch.setattr(admin, "at_leader", lose_response)
        for change in (lambda: admin.tenants.update("shop", {"rate_limit": 1}), lambda: admin.keyspaces.delete("shop")):
            with pytest.raises(KVError) as raised:
                await change()
            assert not raised.value.definite
        assert [row["name"] for row in await admin.keyspaces.all()] == ["default"]


async def test_only_a_change_that_may_have_arrived_has_an_unknown_outcome(monkeypatch):
    async with secured() as api:
        admin = api.cluster.nodes["n1"].admin
        monkeypatch.setattr(admin, "leader_address", lambda shard: api.cluster.address("n1"))

        async def definite(call, *errors):
            pending = list(errors)

            async def send(*arguments, **options):
                raise pending.pop(0)

            monkeypatch.setattr(admin._peers, "send", send)
            monkeypatch.setattr(node_admin, "META_TIMEOUT_MS", 60_000 if len(errors) > 1 else -1)
            with pytest.raises(KVError) as raised:
                await admin.at_leader(99, call)
            return raised.value.definite

        split = calls.split(shard=99, key=None, version=1)
        assert await definite(split, ConnectionRefusedError)
        assert await definite(calls.settings(), ConnectionResetError)
        assert not await definite(split, ConnectionResetError)
        assert await definite(calls.remove_node(name="n2"), ConnectionRefusedError, NotFound)
        assert not await definite(calls.remove_node(name="n2"), TimeoutError, NotFound)
