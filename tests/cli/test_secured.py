"""kvctl and the client against real nodes with TLS and authentication."""

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Unauthenticated
from kvstore.server.meta.policy import Credential, Grant, Policy, hash_token
from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.testing import LocalCluster, ProcessCluster, ThreadedCluster
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl

pytestmark = pytest.mark.slow
ROOT = "root-token-for-tests"


@pytest.fixture
def tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    monkeypatch.chdir(tmp_path)
    ca = make_ca()
    node = make_node(ca, "node", ["127.0.0.1"])
    files = {"tls_ca": ca.cert, "tls_cert": node.cert, "tls_key": node.key}
    for name, data in (files | {"root": ROOT.encode()}).items():
        Path(name).write_bytes(data)
    return {name: tmp_path / name for name in files}


async def issue(cluster: LocalCluster, token: str) -> None:
    shop = Credential("shop", (Grant("default", "write"),), token_hash=hash_token(token))
    await cluster.nodes[await cluster.leader(1)].admin.policy.change(lambda old: Policy(old.version, {"shop": shop}))
    for node in cluster.nodes.values():
        await node.admin.policy.refresh()


def test_administrative_commands(tls: dict[str, Any]) -> None:
    with ThreadedCluster(root_tokens=(ROOT,), **tls) as cluster:
        cluster.sync_client().put("a", "1")
        ctl, root = Kvctl(cluster.address("n1")), ("--ca-file", "tls_ca", "--token-file", "root")
        eventually(lambda: ctl("status", *root, exit_code=None).exit_code == 0)  # once the node has the access policy
        assert ctl.json("status", *root)["healthy"]
        assert "nodes alive" in ctl("doctor", *root, exit_code=None).stdout
        for command in ("whoami", "shards", "explain a", "top --once", "backup b.tar", "delete a", "restore b.tar"):
            ctl(*command.split(), *root)
        for command in ("status", "scan"):
            assert "--ca-file" in ctl.error(command, exit_code=1)
            assert "--token-file" in ctl.error(command, *root[:2], exit_code=1)


def test_bench_processes_get_tls_and_a_token_from_a_pipe(tls: dict[str, Any]) -> None:
    with ThreadedCluster(root_tokens=(ROOT,), **tls) as cluster:
        ctl = Kvctl(cluster.address("n1"))
        bench = "bench", "--processes=2", "--duration=0.1", "--warmup=0", "--keys=10", "--ca-file=tls_ca"
        reading, writing = os.pipe()
        with open(reading), open(writing, "w") as pipe:
            pipe.write(ROOT)
            pipe.close()
            assert ctl.json(*bench, f"--token-file=/dev/fd/{reading}")["errors"] == 0
        assert "UNAUTHENTICATED" in ctl(*bench, exit_code=1).stderr


async def test_a_grant_suffices_and_its_token_rotates(tls: dict[str, Any], tmp_path: Path) -> None:
    file = tmp_path / "shop"
    file.write_text("first")
    async with LocalCluster(root_tokens=(ROOT,), **tls) as cluster:
        await issue(cluster, "first")
        ctl = Kvctl(cluster.address("n1"))
        for command in (
            *("whoami", "put a 1", "get a", "scan", "export a.gz", "delete-range --all --yes", "import a.gz"),
            "bench --duration 0.1 --warmup 0 --keys 10 --clients 1",
        ):
            await asyncio.to_thread(ctl, *command.split(), "--ca-file", "tls_ca", "--token-file", "shop")
        async with cluster.client(token_file=file) as kv:
            revision = await kv.put("a", "2")
            file.write_text("second")
            await issue(cluster, "second")
            await kv.cas("a", "3", revision=revision)
            await issue(cluster, "third")
            with pytest.raises(Unauthenticated):
                await kv.get("a")


async def test_process_cluster(tls: dict[str, Any], tmp_path: Path) -> None:
    flags = ["--root-token-file", "root", *(f"--{name.replace('_', '-')}={path}" for name, path in tls.items())]
    async with ProcessCluster(tmp_path, 1, flags=flags) as cluster:
        assert await cluster.leader() == "n1"
        async with cluster.client() as root, cluster.client(token="") as anonymous:
            await root.put("a", "1")
            with pytest.raises(Unauthenticated):
                await anonymous.get("a")
