"""kvctl tokens against a real cluster, and its argument parsers."""

import contextlib
import random

import pytest

from kvstore.base.policy_document import DURATION_SECONDS_MAX
from kvstore.cli.admin.tokens import parse_duration, parse_grant
from kvstore.testing.local_cluster import ThreadedCluster
from tests.cli.conftest import Kvctl

ROOT = "root-token-of-the-test-cluster-0123456789"


def test_the_life_cycle_through_every_node(monkeypatch):
    monkeypatch.setenv("KVCTL_TOKEN", ROOT)
    with ThreadedCluster(root_tokens=(ROOT,)) as cluster:
        for ctl in map(Kvctl, cluster.endpoints):
            created = ctl.json("tokens", "create", "app", "--grant", "shop:write:a:\x1b", "--expires", "30d")
            token = created.pop("token")
            assert created["grants"] == [{"keyspace": "shop", "access": "write", "prefix": "a:\x1b"}]
            assert created["expires_ms"] - created["created_ms"] == 30 * 86_400_000
            assert ctl.json("tokens", "list") == [created]
            assert "hash" not in str(created)
            assert r"shop:write:a:\x1b" in ctl("tokens", "list").stdout
            assert "already exists" in ctl.error("tokens", "create", "app", exit_code=4)
            rotated = ctl("tokens", "rotate", "app", "--grace", "1h").stdout.strip()
            assert rotated != token
            assert len(rotated) == len(token)
            assert ctl("tokens", "update", "app", "--expires", "never").stdout == "app never expires\n"
            assert ctl.json("tokens", "rotate", "app", "--expires", "60d")["expires_ms"] > created["expires_ms"]
            assert ctl.json("tokens", "update", "app", "--expires", "1d")["expires_ms"] < created["expires_ms"]
            assert "at least 1s" in ctl("tokens", "update", "app", "--expires", "0s", exit_code=2).stderr
            ctl("tokens", "revoke", "app")
            assert "no credential" in ctl.error("tokens", "revoke", "app", exit_code=3)
        assert ctl.json("tokens", "create", "web", "--certificate", "--role", "monitor")["token"] is None
        assert "no token" in ctl.error("tokens", "rotate", "web", exit_code=4)


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ("app --role admin", 1, "--root-token-file"),
        ("root", 2, "reserved"),
        ("app --grant shop", 2, "KEYSPACE:read"),
        ("app --grant shop:read:", 2, "prefix is empty"),
        ("app --expires 30", 2, "duration"),
        ("app --expires 0s", 2, "at least 1s"),
    ],
)
def test_refusals(ctl, arguments, code, message):
    assert message in ctl("tokens", "create", *arguments.split(), exit_code=code).stderr


def test_parsers_raise_only_value_errors():
    rng = random.Random(1)
    parts = ["a:read", "a", ":", ":", "admin", "9", "99999", "d", "s", "-", "\n", "٣", "\udcff", "\ud800", "x" * 500]
    for _ in range(5_000):
        text = "".join(rng.choices(parts, k=rng.randrange(5)))
        with contextlib.suppress(ValueError):
            assert 0 <= parse_duration(text) <= DURATION_SECONDS_MAX
        with contextlib.suppress(ValueError):
            grant = parse_grant(text)
            prefix = grant.prefix_bytes.decode(errors="surrogateescape")
            assert ":".join(filter(None, (grant.keyspace, grant.access, prefix))) == text
