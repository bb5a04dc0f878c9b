"""A lease gives a caller no access to keys outside its grants."""

import pytest

from kvstore.base.errors import Code, TooLarge
from kvstore.operations.leases import RenewLease, ScopedOwner
from kvstore.server.meta.policy import Grant
from kvstore.server.service.lease_owners import set_owner
from tests.server.service.secured import CREDENTIALS, ask, credential, frame, secured


@pytest.mark.parametrize("lease_key", ["0/k", "{/k"])  # the home is in the first shard
async def test_a_credential_with_fewer_grants_cannot_use_its_old_lease(lease_key):
    async with secured() as api:
        await api.cluster.nodes["n1"].admin.split(2, b"{")
        async with api.request("writer", "POST", "/v1/leases/default?ttl=600", raise_for_status=True) as response:
            lease = (await response.json())["id"]
        path, key = f"/v1/leases/default/{lease}", f"/v1/kv/default/{lease_key}"
        assert await api.status("writer", "PUT", f"{key}?lease={lease}") == 200
        inside = Grant("default", "write", b"a/")
        for grants, listing in ((inside,), 403), ((inside, Grant("default", "read")), 200):
            await api.set_credentials(CREDENTIALS | {"writer": credential("writer", *grants)})
            assert await api.status("writer", "GET", f"{path}?keys=true") == listing
            assert len((await api.get("writer", "/v1/leases/default"))["leases"]) == (listing == 200)
            assert await api.status("writer", "POST", f"{path}/renew") == 403
            assert await api.status("writer", "PUT", f"/v1/kv/default/a/k?lease={lease}") == 403
            assert await api.status("writer", "DELETE", path) == 403
        assert await api.status("root", "GET", key) == 200
        covering = credential("writer", inside, Grant("default", "write", lease_key[:2].encode()))
        await api.set_credentials(CREDENTIALS | {"writer": covering})
        assert await api.status("writer", "POST", f"{path}/renew") == 200
        assert await api.status("writer", "PUT", f"/v1/kv/default/a/k?lease={lease}") == 200
        assert await api.status("writer", "DELETE", path) == 200
        assert await api.status("root", "GET", key) == 404


async def test_a_caller_cannot_choose_its_prefixes_and_older_replicas_get_none(monkeypatch):
    async with secured() as api:
        async with api.request("prefix", "POST", "/v1/leases/default?ttl=600", raise_for_status=True) as response:
            lease = (await response.json())["id"]
        assert await api.status("root", "PUT", f"/v1/kv/default/b/k?lease={lease}") == 200
        renewal = RenewLease(0, lease, ScopedOwner("prefix", (b"",)))
        async with api.stream("prefix") as socket:
            assert (await ask(socket, frame(renewal))).results[0].code == Code.FORBIDDEN


def test_the_prefixes_added_to_a_frame_are_bounded():
    with pytest.raises(TooLarge):
        set_owner([RenewLease(0, 1)] * 1_000, "ann", admin=False, prefixes=(bytes(480),) * 64)
