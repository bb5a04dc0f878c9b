"""Credential changes under lost responses, with a controlled clock."""

import msgspec
import pytest

from kvstore.base.errors import Conflict, Forbidden, Invalid, NotFound, Timeout, Unavailable
from kvstore.base.policy_document import (
    CredentialEntry,
    CredentialUpdate,
    GrantEntry,
    NewCredential,
    PolicyDocument,
    TenantEntry,
)
from kvstore.server.meta import policy_edits
from kvstore.server.meta.policy import Credential, Policy, Tenant, hash_token
from tests.server.api.fake_admin import FakeAdmin
from tests.server.api.fake_credentials import FakeMeta, credentials_in_memory


def make(**options):
    meta = FakeMeta()
    return meta, credentials_in_memory(FakeAdmin().keyspaces, meta, **options)


@pytest.mark.parametrize("error", [Timeout("lost"), Unavailable("lost")])
async def test_lost_responses_are_retried_and_only_hashes_travel(error):
    meta, admin = make()
    meta.lost_responses = [error]
    first = (await admin.create(NewCredential("app")))["token"]
    meta.lost_responses = [error]
    second = (await admin.rotate("app", 60))["token"]
    stored = meta.policy.credentials["app"]
    assert (stored.previous_hash, stored.token_hash) == (hash_token(first), hash_token(second))
    meta.lost_responses = [error]
    await admin.revoke("app")
    assert (meta.policy.credentials, len(meta.requests)) == ({}, 6)
    assert not any(token in str(meta.requests) for token in (first, second))
    meta.lost_responses = [error] * 10
    with pytest.raises(Timeout, match="may have been applied"):
        await admin.create(NewCredential("app"))


def test_a_late_retry_leaves_a_newer_credential_alone():
    policy = Policy(1, {"app": Credential("app", token_hash=b"third", created_ms=2)})
    assert policy_edits.revoke(policy, "app", 1) == policy
    with pytest.raises(Conflict):
        policy_edits.rotate(policy, "app", b"first", b"second", 0)


async def test_grace_ends_at_expiry_or_at_the_next_rotation():
    meta, admin = make()
    await admin.create(NewCredential("app", expires_seconds=10))
    assert (await admin.rotate("app", 60))["grace_until_ms"] == meta.now_ms + 10_000
    assert (await admin.rotate("app", 0))["grace_until_ms"] is None
    assert meta.policy.credentials["app"].previous_hash == b""
    meta.now_ms += 10_000
    assert (await admin.all())[0]["expired"]
    with pytest.raises(Conflict, match="expired"):
        await admin.rotate("app", 0)


async def test_a_node_without_authentication_issues_nothing():
    meta, admin = make(root_tokens=())
    document = PolicyDocument((CredentialEntry("app"),))
    for call in admin.create(NewCredential("a")), admin.rotate("a", 0), admin.import_policy(document, dry_run=False):
        with pytest.raises(Forbidden, match="--root-token-file"):
            await call
    assert meta.requests == []


async def test_an_import_is_checked_first_and_may_exceed_one_batch():
    meta, admin = make()
    grants = (GrantEntry.of("default", "read", b"\xff"),)
    many = tuple(CredentialEntry(f"c{n:04}", grants, token_hash=f"{n:064x}") for n in range(1_100))
    document = PolicyDocument(many, (TenantEntry("default", 1, 2, True),))
    with pytest.raises(NotFound):
        await admin.import_policy(PolicyDocument(many, (TenantEntry("missing"),)), dry_run=False)
    with pytest.raises(Invalid, match="same token"):
        await admin.import_policy(PolicyDocument((*many, CredentialEntry("x", token_hash="0" * 64))), dry_run=False)
    await admin.import_policy(document, dry_run=True)
    assert meta.policy == Policy()
    for effects in (2, 0):  # the credentials and the suspension, and then nothing new
        answer = await admin.import_policy(document, dry_run=False)
        assert (answer["skipped"], len(answer.get("warnings", ()))) == ([], effects)
        assert await admin.export_policy() == document


async def test_deleted_tenants_are_neither_exported_nor_revived():
    meta, admin = make()
    meta.policy = Policy(tenants={1: Tenant(5, deleted=True), 9: Tenant(5)})
    assert await admin.export_policy() == PolicyDocument()
    with pytest.raises(NotFound):
        await admin.import_policy(PolicyDocument(tenants=(TenantEntry("default"),)), dry_run=False)


@pytest.mark.parametrize(
    "fields",
    [
        *({"name": name} for name in ("", "root", "Anonymous", "a\n", "é", "a/b", "a" * 64)),
        {"role": "owner"},
        {"expires_seconds": 0},
        {"grants": [{"keyspace": "_system", "access": "read"}]},
        {"grants": [{"keyspace": "a", "access": "read", "prefix": "é" * 241}]},
        {"grants": [{"keyspace": "a", "access": "read", "perfix": "a"}]},
        {"grants": [{"keyspace": "a", "access": "read"}] * 65},
    ],
)
def test_invalid_credentials_are_rejected(fields):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"name": "app", **fields}, NewCredential)


async def test_the_expiry_changes_under_the_same_name_and_token():
    meta, admin = make()
    token = (await admin.create(NewCredential("app", expires_seconds=10)))["token"]
    meta.now_ms += 10_000
    meta.lost_responses = [Timeout("lost")]
    row = await admin.update("app", CredentialUpdate(60))
    assert (row["expires_ms"], row["expired"]) == (meta.now_ms + 60_000, False)
    assert meta.policy.credentials["app"].token_hash == hash_token(token)
    assert (await admin.rotate("app", 100, 200))["grace_until_ms"] == meta.now_ms + 100_000
    assert (await admin.update("app", CredentialUpdate(5)))["grace_until_ms"] == meta.now_ms + 5_000
    meta.now_ms += 5_000
    row = await admin.rotate("app", 100, None)  # the expired token does not return
    assert (row["expires_ms"], row["grace_until_ms"]) == (None, None)
    await admin.update("app", CredentialUpdate(5))
    assert (await admin.update("app", CredentialUpdate(None)))["expires_ms"] is None
    with pytest.raises(NotFound):
        await admin.update("other", CredentialUpdate(5))
    with pytest.raises(Conflict):
        policy_edits.update(meta.policy, "app", created_ms=1, expires_ms=0)
