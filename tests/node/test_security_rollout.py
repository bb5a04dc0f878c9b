"""Securing an open cluster node by node, in the order that docs/security.md gives."""

import time
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.errors import Unauthenticated
from kvstore.client import Client
from kvstore.server.config.node import Phase
from kvstore.testing import LocalCluster
from tests.crash.checked_load import Load
from tests.node.gossip import QUICK, all_alive
from tests.tls.conftest import Pki

ROOT_TOKEN = "the-root-token-0123456789"


@pytest.mark.slow
async def test_an_open_cluster_is_secured_without_a_failed_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.crash.checked_load.UNIQUE_SECONDS", 20.0)
    pki = Pki(tmp_path)
    # Each stage has its own client, since applications switch to TLS and then to a token.
    stages: list[list[dict[str, Any]]] = [
        [
            {"cluster_secrets": (b"the-cluster-secret-0123",), "secret_mode": Phase.ACCEPT},
            {"secret_mode": Phase.SEND},
            {"secret_mode": Phase.REQUIRE},
            {**pki.settings, "tls_mode": Phase.ACCEPT},
            {"tls_mode": Phase.SEND},
        ],
        [{"tls_mode": Phase.REQUIRE}, {"root_tokens": (ROOT_TOKEN,), "auth_mode": Phase.ACCEPT}],
        [{"auth_mode": Phase.REQUIRE}],
    ]
    async with LocalCluster(nodes=3, **QUICK) as cluster:
        written: dict[bytes, bytes] = {}
        for steps in stages:
            async with cluster.client() as kv:
                assert await contents(kv) == written
                await kv.delete_range(b"a", b"z")  # a Load expects its keys to be absent
                async with Load(kv, pause=0.05) as load:
                    for settings in steps:
                        cluster._settings.update(settings)
                        await restart_all(cluster, load)
                assert (load.outcomes.errors, load.outcomes.refused, load.outcomes.unknown) == ([], set(), set())
                await load.check()
                written = await contents(kv)
        for node in cluster.nodes.values():
            security = node.admin.status()["security"]
            assert [security[name] for name in ("secret", "tls", "authentication")] == ["require"] * 3
        with pytest.raises(Unauthenticated):
            async with cluster.client(token="") as anonymous:
                await anonymous.get(b"count-0")


async def restart_all(cluster: LocalCluster, load: Load) -> None:
    for name in sorted(cluster.nodes):
        await cluster.stop(name)
        await cluster.start(name)
        await cluster.wait_ready()
        await all_alive(cluster)
        await load.accepted(time.monotonic(), seconds=30)


async def contents(kv: Client) -> dict[bytes, bytes]:
    return {item.key: item.value async for item in kv.scan()}
