"""A copy of a node's directory neither runs beside its original nor displaces it, and a directory can still move."""

import asyncio
import contextlib
import shutil
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.damage import LOG_FILE
from kvstore.base.errors import StartedTooEarly, StartRefused
from kvstore.base.ids import META_SHARD
from kvstore.node import Node, duplicates
from kvstore.node.member_file import COPY
from kvstore.server.admin.members import duplicates as reports
from kvstore.server.admin.peers.peer_api import PeerClient
from kvstore.server.config.node import split_address
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from kvstore.testing.ports import free_port
from tests.node.members import QUICK, lose, node_id, replicated

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(nodes=3, cluster_secrets=(b"s" * 32,), **QUICK) as cluster:
        await replicated(cluster)
        yield cluster


class Copy:
    """A copy of the directory of n2, which is started at another address."""

    def __init__(self, cluster: LocalCluster, *, torn: bool = False, **settings: Any) -> None:
        self.path = Path(shutil.copytree(cluster.folder / "n2", cluster.folder / f"copy-{free_port()}"))
        if torn:
            (self.path / LOG_FILE).write_bytes(bytes(8_192))
        self.address = f"127.0.0.1:{free_port()}"
        self.config = replace(cluster._config("n2", self.address, (), self.path.name), **settings)

    @property
    def is_marked(self) -> bool:
        return (self.path / COPY).exists()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Node]:
        node = Node(self.config)
        await node.start()
        try:
            yield node
        finally:
            await node.kill()

    async def refusal(self) -> StartRefused:
        with pytest.raises(StartRefused) as caught:
            async with self.running():
                pass
        return caught.value

    async def is_refused(self, why: str) -> None:
        error = await self.refusal()
        assert why in str(error)
        assert f"delete {self.path / COPY}" in str(error)
        assert not isinstance(error, StartedTooEarly)
        assert self.is_marked
        assert not list(self.path.glob("lost-*"))


async def copy_at_rest(cluster: LocalCluster, **settings: Any) -> Copy:
    """Leaves n2 stopped."""
    await cluster.stop("n2")
    return Copy(cluster, **settings)


async def restart(cluster: LocalCluster) -> Node:
    """Start n2, and wait until the others know this run of it."""
    node = await cluster.start("n2")
    own = node.gossip.driver.member(node_id(node))
    await until(lambda: all(one.gossip.driver.member(own.node).rank >= own.rank for one in cluster.nodes.values()))
    return node


def reported(node: Node) -> list[tuple[str, str, str]]:
    return [(one["name"], one["address"], one["second_address"]) for one in node.admin.status()["duplicates"]]


async def is_gone(cluster: LocalCluster, node: str) -> None:
    await until(lambda: not any(one.gossip.driver.alive(node) for one in cluster.nodes.values()))


async def passes_unseen(*_: object) -> None:
    """Simulates a check that reached nobody."""


@pytest.mark.parametrize("torn", [False, True], ids=["intact", "torn"])
async def test_a_copy_is_refused_also_while_its_original_restarts(cluster, monkeypatch, torn):
    former, address = node_id(cluster.nodes["n2"]), cluster.address("n2")
    copy = await copy_at_rest(cluster, torn=torn)
    await restart(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(Node, "make_transport", lambda _: pytest.fail("the copy went on to start"))
        await copy.is_refused(f"n2 is already running at {address}")
    for node in cluster.nodes.values():
        assert reported(node) == [("n2", address, copy.address)]
        assert node.metrics.registry.get_sample_value("kvstore_duplicate_processes") == 1
        assert node.admin.status()["replacing"] == []
    for end in (cluster.stop, cluster.kill):
        await end("n2")
        await is_gone(cluster, former)
        await copy.is_refused("an earlier start was refused")
        assert node_id(await restart(cluster)) == former
    await cluster.wait_ready()
    monkeypatch.setattr(reports, "REPORT_MS", 0)
    assert cluster.nodes["n1"].metrics.registry.get_sample_value("kvstore_duplicate_processes") == 0
    assert reported(cluster.nodes["n1"]) == []


async def test_a_copy_finds_an_original_that_has_moved(cluster):
    old = cluster.address("n2")
    copy = await copy_at_rest(cluster, listen=old)
    cluster._addresses["n2"] = new = f"127.0.0.1:{free_port()}"
    await restart(cluster)
    await copy.is_refused(f"already running at {new}")


async def test_a_copy_that_is_older_than_the_last_start_waits_for_an_operator(cluster):
    copy = await copy_at_rest(cluster)
    await restart(cluster)
    await cluster.stop("n2")
    await copy.is_refused(f"n2 has started at {cluster.address('n2')} since these files were written")
    (copy.path / COPY).unlink()
    async with copy.running() as node:
        await until(lambda: cluster.nodes["n1"].gossip.driver.alive(node_id(node)))


async def test_a_copy_does_not_take_the_place_of_a_frozen_original(cluster):
    former = node_id(cluster.nodes["n2"])
    copy = await copy_at_rest(cluster, start_timeout_ms=500)
    await is_gone(cluster, former)
    with socket.create_server(split_address(cluster.address("n2"))):
        await copy.is_refused("listens but does not answer")


async def test_a_copy_waits_while_the_cluster_hears_an_original_that_it_cannot_reach(cluster, monkeypatch):
    await cluster.stop("n2")
    copy = Copy(cluster, torn=True, start_timeout_ms=500)
    await restart(cluster)
    send = PeerClient.send

    async def unreachable(self, address, method, path, body, **options):
        if address == cluster.address("n2") and b"whereabouts" in body:
            raise ConnectionRefusedError
        return await send(self, address, method, path, body, **options)

    monkeypatch.setattr(PeerClient, "send", unreachable)
    await copy.is_refused(f"the cluster counts n2 at {cluster.address('n2')} as running")


async def test_of_an_original_and_a_copy_that_started_first_the_original_is_refused(cluster):
    """Nothing tells such a copy from a directory that was moved."""
    copy = await copy_at_rest(cluster)
    async with copy.running() as node:
        await until(lambda: cluster.nodes["n1"].multiraft.environment.addresses[node_id(node)].address == copy.address)
        with pytest.raises(StartRefused, match=f"already running at {copy.address}"):
            await cluster.start("n2")
        assert reported(node) == [("n2", copy.address, cluster.address("n2"))]
        assert not node.fatal.done()


@pytest.mark.parametrize("is_clone", [False, True], ids=["another address", "the same advertised address"])
async def test_a_copy_that_started_unseen_stops_when_it_meets_its_original(cluster, monkeypatch, is_clone):
    address = cluster.address("n2")
    settings = {"advertise": address} if is_clone else {}
    seen, unseen = await copy_at_rest(cluster, **settings), Copy(cluster, **settings)
    original = await restart(cluster)
    await seen.is_refused(f"already running at {address}")
    monkeypatch.setattr(duplicates.DuplicateGuard, "check", passes_unseen)
    if is_clone:
        monkeypatch.setattr(duplicates, "WATCH_SECONDS", 0.1)
    async with unseen.running() as node:
        error = await asyncio.wait_for(node.fatal, 30)
    assert isinstance(error, StartRefused)
    assert f"already running at {address}" in str(error)
    assert unseen.is_marked
    assert ("n2", address, unseen.config.advertise_address) in reported(cluster.nodes["n1"])
    await until(lambda: cluster.nodes["n1"].multiraft.environment.addresses[node_id(original)].address == address)
    await cluster.wait_ready()
    assert not original.fatal.done()
    assert not (original.config.data / COPY).exists()


@pytest.mark.parametrize("is_clone", [False, True], ids=["another address", "the same advertised address"])
async def test_a_torn_copy_that_starts_during_a_restart_does_not_remove_its_original(cluster, is_clone):
    former, address = node_id(cluster.nodes["n2"]), cluster.address("n2")
    copy = await copy_at_rest(cluster, torn=True, start_timeout_ms=1_000, **{"advertise": address} if is_clone else {})
    async with asyncio.timeout(60):
        while f"n2 is registered at {address}" not in str(error := await copy.refusal()):
            assert isinstance(error, StartedTooEarly), error
    assert isinstance(error, StartedTooEarly)
    if not is_clone:
        assert [reported(node) for node in cluster.nodes.values()].count([("n2", address, copy.address)]) > 0
        assert not any(node.admin.status()["replacing"] for node in cluster.nodes.values())
    assert node_id(await restart(cluster)) == former
    await until(lambda: not any(node.admin.status()["replacing"] for node in cluster.nodes.values()))
    await copy.refusal()
    assert copy.is_marked


async def test_a_lost_directory_at_another_address_replaces_a_member_that_was_given_up(cluster):
    former = node_id(cluster.nodes["n2"])
    await lose(cluster, "n2")
    meta = cluster.nodes[await cluster.leader(META_SHARD)]
    await meta.admin.placement.set_settings({"dead_after_seconds": 1})
    async with Copy(cluster).running() as node:
        assert node_id(node) != former


async def test_a_directory_moves_after_a_crash(cluster):
    former = node_id(cluster.nodes["n2"])
    await cluster.kill("n2")
    cluster._addresses["n2"] = f"127.0.0.1:{free_port()}"
    assert node_id(await restart(cluster)) == former
    await cluster.wait_ready()
    assert not any(reported(node) for node in cluster.nodes.values())


async def test_silent_peers_do_not_keep_a_node_from_starting(cluster):
    for name in list(cluster.nodes):
        await cluster.kill(name)
    with contextlib.ExitStack() as silent:
        for name in ("n1", "n3"):
            silent.enter_context(socket.create_server(split_address(cluster.address(name))))
        await asyncio.wait_for(cluster.start("n2"), 30)


async def test_the_copy_of_a_single_node_runs_by_itself_once_its_mark_is_deleted():
    async with LocalCluster(nodes=1, **QUICK) as cluster:
        await cluster.stop("n1")
        path = Path(shutil.copytree(cluster.folder / "n1", cluster.folder / "copy"))
        original = await cluster.start("n1")
        config = replace(original.config, data=path, listen=f"127.0.0.1:{free_port()}")
        with pytest.raises(StartRefused, match=f"already running at {original.address}"):
            await Node(config).start()
        member = (path / "MEMBER").read_bytes()
        (path / "MEMBER").write_bytes(b"")
        with pytest.raises(StartRefused, match="was refused as a copy"):
            await Node(config).start()
        (path / "MEMBER").write_bytes(member)
        (path / COPY).unlink()
        node = Node(config)
        await node.start()
        await node.stop()
