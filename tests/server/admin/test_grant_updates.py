"""Changing a credential's grants in place."""

import asyncio
import itertools

import msgspec
import pytest

from kvstore.backups.restore.revocations import as_of
from kvstore.base.errors import Conflict, Invalid, NotFound, Timeout, UpgradePending
from kvstore.base.policy_document import GRANTS_MAX, CredentialEntry, CredentialUpdate, GrantEntry, NewCredential
from kvstore.base.versions import PREVIOUS, ClusterVersion
from kvstore.cli.admin.tokens import parse_grant
from kvstore.server.meta.policy import Grant
from kvstore.server.meta.policy_edits import change_grants
from kvstore.server.service.principal import Principal
from tests.server.api.fake_admin import FakeAdmin
from tests.server.api.fake_credentials import FakeMeta, credentials_in_memory


def grants(text):
    return tuple(map(parse_grant, text.split()))


def change(add="", remove="", **fields):
    return CredentialUpdate(add_grants=grants(add), remove_grants=grants(remove), **fields)


def held(row):
    return " ".join(str(msgspec.convert(one, GrantEntry)) for one in row["grants"])


async def with_app(text, **fields):
    meta = FakeMeta()
    admin = credentials_in_memory(FakeAdmin().keyspaces, meta)
    await admin.create(NewCredential("app", grants(text), **fields))
    return meta, admin


async def test_an_update_keeps_the_token_and_expiry_and_can_be_repeated():
    meta, admin = await with_app("a:write b:read", expires_seconds=60)
    before = meta.policy.credentials["app"]
    meta.lost_responses = [Timeout("lost")]
    first = await admin.update("app", change("c:write a:read", "a:write"))
    policy = meta.policy
    assert await admin.update("app", change("c:write a:read", "a:write")) == first
    assert (held(first), "warnings" in first, meta.policy) == ("b:read c:write a:read", False, policy)
    after = policy.credentials["app"]
    assert (after.token_hash, after.expires_ms) == (before.token_hash, before.expires_ms)


async def test_concurrent_updates_keep_each_others_changes():
    meta, admin = await with_app("a:write b:write")
    stale, refresh = meta.policy, meta.refresh
    meta.refresh = lambda seconds: asyncio.sleep(0, stale)
    await asyncio.gather(
        admin.update("app", change("c:read", "a:write")), admin.update("app", change("d:read", "b:write"))
    )
    meta.refresh = refresh
    assert held((await admin.all())[0]) == "c:read d:read"


@pytest.mark.parametrize(
    ("has", "remove", "error", "message"),
    [
        ("shop:write", "shpo:write", NotFound, "does not hold the grant 'shpo:write'"),
        ("shop:read", "shop:write", NotFound, "does not hold"),
        ("t-1:write", "t-*:write", NotFound, "does not hold"),
        ("shop:write", "shop:read", Conflict, "through 'shop:write'"),
        ("shop:write", "shop:write:a/", Conflict, "through 'shop:write'"),
        ("t-*:write", "t-1:write", Conflict, r"through 't-\*:write'"),
        ("t-*:write t-1:write", "t-1:write", Conflict, r"through 't-\*:write'"),
        ("*:admin t-*:write", "t-*:write", Conflict, r"through '\*:admin'"),
    ],
)
async def test_a_removal_that_withdraws_nothing_fails_the_whole_update(has, remove, error, message):
    meta, admin = await with_app(has)
    before = meta.policy
    with pytest.raises(error, match=message):
        await admin.update("app", change("new:read", remove, expires_seconds=5))
    assert meta.policy == before


async def test_naming_the_pattern_confirms_that_it_replaces_a_grant():
    _, admin = await with_app("t-*:write t-1:write")
    row = await admin.update("app", change("t-*:write", "t-1:write"))
    assert (held(row), "warnings" in row) == ("t-*:write", False)


@pytest.mark.parametrize(
    ("has", "role", "warning"),
    [
        ("t-1:write", "", "through 't-1:write'"),
        ("*:read", "", "through '*:read'"),
        ("t-*:write:a/", "", "through 't-*:write:a/'"),
        ("", "admin", "the admin role"),
    ],
)
async def test_access_that_remains_is_reported(has, role, warning):
    _, admin = await with_app(f"t-*:write other:write {has}", role=role)
    (said,) = (await admin.update("app", change(remove="t-*:write")))["warnings"]
    assert warning in said


async def test_limits_and_the_upgrade():
    meta, admin = await with_app(" ".join(f"k{n}:read" for n in range(GRANTS_MAX)))
    with pytest.raises(Invalid, match="64 grants"):
        await admin.update("app", change("more:read"))
    await admin.update("app", change("more:read", "k0:read"))
    document = await admin.export_policy()
    admin._environment.cluster_version = ClusterVersion(PREVIOUS)
    for call in admin.update("app", change(remove="k1:read")), admin.import_policy(document, dry_run=True):
        with pytest.raises(UpgradePending):
            await call
    await admin.update("app", CredentialUpdate(5))
    assert meta.requests[-1].keys() == {"name", "created_ms", "expires_ms"}, "a leader of 0.6 knows no others"


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"add_grants": []},
        {"role": "admin", "expires_seconds": 1},
        {
            "add_grants": [{"keyspace": "a", "access": "read", "prefix": "a"}],
            "remove_grants": [{"keyspace": "a", "access": "read", "prefix_base64": "YQ=="}],
        },
    ],
)
def test_invalid_updates_are_rejected(body):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(body, CredentialUpdate)


def test_the_shared_access_of_two_grants_is_what_both_allow():
    def allowed(grant):
        principal = Principal("p", grants=[Grant(grant.keyspace, grant.access, grant.prefix_bytes)] if grant else [])
        asked = itertools.product(
            ("a", "ab", "ac", "b", "kvstore-bucket-locks"), ("read", "write"), (b"x", b"xy", b"z")
        )
        return {one for one in asked if one[2].startswith(principal.prefixes(one[0], one[1]))}

    fields = (("*", "a*", "ab*", "a", "ab", "b", "kvstore-bucket-locks"), ("read", "write"), ("", "x", "xy", "z"))
    rights = {grant: allowed(grant) for grant in (None, *itertools.starmap(GrantEntry, itertools.product(*fields)))}
    for one, other in itertools.product(filter(None, rights), repeat=2):
        assert rights[one.shared_with(other)] == rights[one] & rights[other]


@pytest.mark.parametrize(
    ("then", "add", "remove", "deleted", "restored"),
    [
        ("a:write b:write", "", "a:write", (), "b:write"),
        ("a:write b:write", "", "a:write", ("a",), "b:write"),
        ("a:write", "a:read", "a:write", (), "a:read"),
        ("a:write", "b:write", "", (), "a:write"),
        ("t-1:write", "t-*:write", "t-1:write", (), "t-1:write"),
        ("t-*:write", "t-1:write:a/", "t-*:write", ("t-2",), "t-1:write:a/"),
    ],
)
def test_a_restore_brings_back_no_removed_access(then, add, remove, deleted, restored):
    old = CredentialEntry("app", grants(then))
    (result,) = as_of([old], [change_grants(old, grants(add), grants(remove))], deleted)
    assert result.grants == grants(restored)


def test_a_restore_does_not_revive_a_removal_that_has_been_forgotten():
    old = CredentialEntry("app", grants("a:write"))
    now = change_grants(old, (), grants("a:write"))
    for number in range(GRANTS_MAX):
        now = change_grants(change_grants(now, grants(f"k{number}:read"), ()), (), grants(f"k{number}:read"))
    now = change_grants(now, grants("k5:read"), ())
    assert len(now.removed_grants) == GRANTS_MAX
    assert as_of([old], [now], ("a",))[0].grants == ()
