"""Grants whose keyspace is a pattern."""

import random
from unittest.mock import Mock

import msgspec
import pytest

from kvstore.base.errors import Forbidden, UpgradePending
from kvstore.base.ids import LOCK_KEYSPACE
from kvstore.base.policy_document import CredentialEntry, GrantEntry, NewCredential, PolicyDocument
from kvstore.base.versions import PREVIOUS, ClusterVersion
from kvstore.server.api.etcd.directory import Directory
from kvstore.server.meta.keyspace_names import SYSTEM_NAME, Keyspaces
from kvstore.server.meta.policy import Grant, Policy, Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.service.availability import Availability
from kvstore.server.service.principal import Principal
from tests.server.api.fake_admin import FakeAdmin
from tests.server.api.fake_credentials import FakeMeta, credentials_in_memory
from tests.server.service.secured import secured

LEVELS = ("read", "write", "admin")


def test_a_principal_has_the_rights_of_every_grant_that_matches():
    rng = random.Random(1)
    names = ["a", "ab", "abc", "abd", "b", "ba"]
    for _ in range(200):
        grants = [
            Grant(
                rng.choice([*names, "*", "a*", "ab*", "abc*", "b*"]), rng.choice(LEVELS), rng.choice([b"", b"x", b"y"])
            )
            for _ in range(rng.randrange(6))
        ]
        principal = Principal("p", grants=grants)
        for name in names:
            own = [one for one in grants if one.keyspace in (name, *(name[:n] + "*" for n in range(len(name) + 1)))]
            for rank, level in enumerate(LEVELS):
                expected = {one.prefix for one in own if one.access in LEVELS[rank:]}
                assert set(principal.prefixes(name, level)) == expected
            assert principal.sees(name) == bool(own)
            assert (principal.view(name) is None) == any(not one.prefix for one in own)


@pytest.mark.parametrize("name", [LOCK_KEYSPACE, SYSTEM_NAME, ""])
def test_no_pattern_matches_a_keyspace_of_the_system(name):
    principal = Principal("p", grants=[Grant(one, "admin") for one in ("*", "kvstore-*", LOCK_KEYSPACE + "*")])
    assert not principal.sees(name)
    assert not principal.view(name).shows(b"key")


def test_naming_the_lock_keyspace_does_not_add_the_rights_of_a_pattern():
    principal = Principal("p", grants=[Grant("*", "admin"), Grant(LOCK_KEYSPACE, "read")])
    assert [principal.has_grant(LOCK_KEYSPACE, level) for level in LEVELS] == [True, False, False]


@pytest.mark.parametrize("keyspace", ["", "**", "*a", "a*b", "a**", "_*", "-*", "a/*", "a?", "a*\n", "a" * 64 + "*"])
def test_malformed_patterns_are_rejected(keyspace):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"keyspace": keyspace, "access": "read"}, GrantEntry)


def test_a_pattern_never_chooses_an_etcd_keyspace():
    names, policy = Keyspaces({}), PolicyCache()
    names.learn({"red": 2, "rose": 3})
    policy.learn(Policy(1, tenants={2: Tenant(etcd=True), 3: Tenant(etcd=True), 4: Tenant(etcd=True)}))
    directory = Directory(Availability(Mock(keyspaces=names), lambda _: False), policy, "cluster", "n1")
    assert directory.granted_to(Principal("p", grants=[Grant("r*", "write"), Grant("red", "read")])) == "red"
    with pytest.raises(Forbidden):
        directory.granted_to(Principal("p", grants=[Grant("re*", "write")]))


async def test_patterns_wait_for_the_upgrade_and_survive_an_export():
    meta = FakeMeta()
    admin = credentials_in_memory(FakeAdmin().keyspaces, meta)
    version = admin._environment.cluster_version
    grants = (GrantEntry("tenant-*", "write", "a/"),)
    document = PolicyDocument((CredentialEntry("web", grants, certificate=True),))
    admin._environment.cluster_version = ClusterVersion(PREVIOUS)
    for call in admin.create(NewCredential("app", grants)), admin.import_policy(document, dry_run=True):
        with pytest.raises(UpgradePending):
            await call
    assert meta.requests == []
    admin._environment.cluster_version = version
    await admin.import_policy(document, dry_run=False)
    assert await admin.export_policy() == document


@pytest.mark.medium
async def test_a_pattern_covers_later_and_recreated_keyspaces():
    async with secured() as api:
        body = {"name": "app", "grants": [{"keyspace": "tenant-*", "access": "write", "prefix": "a/"}]}
        async with api.request("root", "POST", "/v1/tokens", json=body) as response:
            app = {"Authorization": f"Bearer {(await response.json())['token']}"}

        async def put(path):
            return await api.status("", "PUT", f"/v1/kv/{path}", data=b"1", headers=app)

        for name in ("tenant-1", "tenants"):
            assert await api.status("root", "PUT", f"/v1/keyspaces/{name}") < 300
        assert await put("tenant-1/a%2F1") < 300
        assert [await put("tenant-1/b"), await put("tenants/a%2F1"), await put("tenant-2/a%2F1")] == [403, 403, 404]
        assert [row["name"] for row in await api.get("", "/v1/keyspaces", headers=app)] == ["tenant-1"]
        assert [row["keyspace"] for row in (await api.get("", "/v1/routes", headers=app))["shards"]] == ["tenant-1"]
        async with api.request("root", "DELETE", "/v1/keyspaces/tenant-1") as response:
            assert "patterns granted to app stay" in (await response.json())["warnings"][0]
        assert await api.status("root", "PUT", "/v1/keyspaces/tenant-1") < 300
        assert await put("tenant-1/a%2F1") < 300
