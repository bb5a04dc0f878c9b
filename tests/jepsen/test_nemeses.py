"""For any seed, faults stay survivable: they affect a minority, and lose or damage one node at a time.

The cluster is a stub that tracks which nodes run. The damaged files are real.
"""

import asyncio
import os
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import lmdb
import pytest

from jepsen.real.cluster import ClusterError
from jepsen.real.nemeses import GROUPS, NEMESES, storage
from jepsen.real.nemeses.administration import MERGE_PATH, Merge, cuts, keys_to_cut_at, neighbours
from jepsen.real.nemeses.base import Attack, Nemesis
from jepsen.real.nemeses.network import PartitionOne, PartitionOneWay
from jepsen.real.nemeses.processes import Restart
from jepsen.real.nemeses.storage import BadPage, BitFlip, FailedFsync, Truncate, Wipe
from tests.jepsen.fake_nodes import RECORD, Linked, Nodes


def attack(folder: Path, count: int = 3, seed: int = 1) -> Attack:
    return Attack(Nodes(folder, count), None, random.Random(seed))  # type: ignore[arg-type]


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 7])
def test_a_minority_is_struck_at_most(tmp_path: Path, count: int) -> None:
    one = attack(tmp_path, count)
    others = [one.of(random.Random(seed)) for seed in range(4)]
    struck = [name for each in others * 3 for name in each.pick(2)]
    assert len(struck) == len(set(struck)) == (count - 1) // 2
    assert one.pick_all(["n1"]) == ([] if struck else ["n1"])


async def test_only_one_fault_moves_replicas_and_never_during_a_loss(tmp_path: Path) -> None:
    """Guards against losing one of a shard's last two replicas.

    A shard drops to two replicas if two moves add the same one, or if the placement driver also removes one.
    """
    one = attack(tmp_path, 5)
    other = one.of(random.Random(2))
    cluster: Any = one.cluster
    sound = [{"role": "voter", "match": 10} for _ in range(3)]
    row = {"id": 1, "joint": False, "leader": "n1", "told_by": "n1", "applied": 10, "replicas": sound[:2]}
    cluster.rows = [row]

    async def move() -> None:
        async with one.moving() as may:
            assert may
            assert other.lose() == []
            async with other.moving() as too:
                assert not too
            assert other.lose() == []  # a rejected move does not release the active move's guard

    moved = asyncio.ensure_future(move())
    for _ in range(10):
        await asyncio.sleep(0)
    assert not moved.done()
    assert other.lose() == []  # only two of three replicas remain
    cluster.rows = [row | {"replicas": sound}]
    await moved
    (loser,) = other.lose()
    async with one.moving() as may:
        assert not may
    assert one.losing == {loser}


async def test_no_node_loses_data_until_the_previous_one_has_recovered(tmp_path: Path) -> None:
    one = attack(tmp_path, 5)
    (loser,) = one.lose()
    assert one.of(random.Random(2)).lose() == []
    assert not one.lose_new("newcomer")
    assert one.pick() != []  # a node may still be taken down, since that loses no data
    cluster: Any = one.cluster
    sound = [{"role": "voter", "match": 10} for _ in range(3)]
    row = {"id": 1, "joint": False, "leader": "n1", "told_by": "n1", "applied": 10, "replicas": sound}
    for wrong in (
        {"joint": True},
        {"leader": None},
        {"told_by": "n2"},
        {"replicas": sound[:2]},
        {"replicas": [*sound[:2], {"role": "learner", "match": 10}]},
        {"replicas": [*sound[:2], {"role": "voter", "match": 9}]},
    ):
        cluster.rows = [row | wrong]
        assert not await one._whole({}), wrong
    cluster.rows = [row]
    await one.regain([loser])
    assert one.lose_new("newcomer")
    assert one.lose() == []  # the newcomer's replicas are lost when it is removed
    await one.regain(["newcomer"])
    assert one.lose() != []


@pytest.mark.parametrize("seed", range(10))
async def test_pages_are_damaged_on_one_node_only(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(random.Random, "uniform", lambda *_: 0.0)
    shared = attack(tmp_path, seed=seed)
    cluster: Any = shared.cluster
    cluster.kill = AsyncMock()
    for name, node in cluster.nodes.items():
        vars(node).update(name=name, running=False, crashed=False)
        (node.data / "log" / "journal-0").write_bytes(b"head" * 1_024)
        for path in node.data.glob("*/data.mdb"):
            path.unlink()
            with lmdb.open(str(path.parent)) as env, env.begin(write=True) as txn:
                txn.put(b"key", b"value")
    files = [path for node in cluster.nodes.values() for path in node.data.glob("*/*")]
    for kind in (BitFlip, BadPage):
        before = {path: path.read_bytes() for path in files}
        victim, _, what = await kind(shared).inject()  # type: ignore[misc]
        (changed,) = [path for path in files if path.read_bytes() != before[path]]
        assert str(changed.relative_to(tmp_path / victim)) in what
        assert Truncate(shared).among() == [victim]
        assert await kind(shared).inject() is None  # until that damage is repaired
        shared.losing.clear()
        shared.release([victim])


@pytest.mark.parametrize(
    ("codes", "recovers"), [([-11, 1], True), ([os.EX_TEMPFAIL] * 4, True), ([-11, -6, 1], False), ([2], False)]
)
async def test_a_damaged_node_is_restarted_unless_it_loops_or_refuses(codes: list[int], recovers: bool) -> None:
    left = list(codes)
    node = SimpleNamespace(running=False, ended=AsyncMock(side_effect=lambda: left.pop(0)), last_words=str)
    start = AsyncMock(side_effect=lambda _: setattr(node, "running", not left))
    cluster: Any = SimpleNamespace(nodes={"n1": node}, kill=AsyncMock(), start=start)
    supervised = storage.supervise(cluster, "n1", AsyncMock(side_effect=lambda: node.running), what="it runs")
    if recovers:
        await supervised
        assert (node.wanted, start.await_count) == (True, len(codes) + 1)
    else:
        with pytest.raises(ClusterError, match=f"n1 exited with {codes[-1]} "):
            await supervised


class Syncing:
    """A fake preload library, for nodes that keep running after a failed fsync."""

    def __init__(self) -> None:
        self.nodes = ["n1"]
        self.faults = {"sync_fails": 0.0, "sync_failed": 0.0}

    def set(self, node: str, field: str, value: float) -> None:
        self.faults[field] = value

    def get(self, node: str, field: str) -> float:
        return self.faults[field]


async def test_a_node_that_continues_after_a_failed_sync_spoils_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "END_SECONDS_MAX", 0.05)
    shared = attack(tmp_path)
    library: Any = Syncing()
    shared.machine = SimpleNamespace(preload=library)  # type: ignore[assignment]
    cluster: Any = shared.cluster
    killed: list[str] = []

    async def kill(*names: str) -> None:
        killed.extend(names)

    cluster.kill = cluster.start = kill
    cluster.nodes["n1"].running = True
    nemesis = FailedFsync(shared)
    assert await nemesis.inject() == ["n1"]
    await nemesis.heal()  # the node had nothing to sync
    assert killed == ["n1", "n1"]
    assert await nemesis.inject() == ["n1"]
    library.faults["sync_failed"] = 1.0
    with pytest.raises(ClusterError, match="n1 has exited"):
        await nemesis.heal()
    cluster.nodes["n1"].running = False
    shared.release(["n1"])
    assert await nemesis.inject() == ["n1"]
    await nemesis.heal()
    assert library.faults == {"sync_fails": 0.0, "sync_failed": 0.0}


def test_a_file_is_cut_and_a_disk_is_wiped(tmp_path: Path) -> None:
    shared = attack(tmp_path)
    where, size = Truncate(shared).lose("n1")  # type: ignore[misc]
    assert (tmp_path / "n1" / where / "data.mdb").stat().st_size == size < 400 + 3 * len(RECORD)
    Wipe(shared).lose("n2")
    assert not (tmp_path / "n2").exists()


def shard(number: int, start: str, end: str, keyspace: str = "default", nodes: str = "abc") -> dict[str, Any]:
    replicas = [{"node": node} for node in nodes]
    return {"id": number, "keyspace": keyspace, "start": start, "end": end, "replicas": replicas}


def test_neighbours_are_shards_of_one_keyspace_that_meet() -> None:
    assert neighbours([shard(1, "", "", "_system"), shard(2, "", "")]) == []
    assert neighbours(
        [shard(2, "", "m"), shard(3, "m", ""), shard(4, "", "m", "other"), shard(5, "m", "z", "other")]
    ) == [
        (2, 3),
        (4, 5),
    ]
    assert neighbours([shard(2, "", "m"), shard(3, "m", "", nodes="cba")]) == [(2, 3)]
    apart = [shard(2, "", "m"), shard(3, "m", "", nodes="abd")]
    assert neighbours(apart) == [], "they have different nodes"
    assert neighbours(apart, apart=True) == [(2, 3)]
    binary = {"id": 6, "keyspace": "default", "start": "", "end_base64": "/w==", "replicas": []}
    assert neighbours([binary | {"id": 7, "start_base64": "/w==", "end_base64": ""}, binary]) == [(6, 7)]
    assert neighbours([binary, shard(8, "/w==", "", nodes="")]) == [], "that is another key"


def test_shards_are_cut_within() -> None:
    rows = [shard(2, "", "m"), shard(3, "m", "")]
    assert cuts(rows, ["a", "m", "z"]) == [(2, "a"), (3, "z")]
    keys = keys_to_cut_at(random.Random(1))
    assert {key for _, key in cuts(rows, keys)} == set(keys)


@pytest.mark.parametrize(("paths", "lacks"), [({MERGE_PATH: {}}, False), ({}, True)])
async def test_merges_are_skipped_where_the_store_has_none(tmp_path: Path, paths: dict[str, Any], lacks: bool) -> None:
    one = attack(tmp_path)
    cluster: Any = one.cluster
    cluster.document = {"paths": paths}
    assert (await Merge(one).store_lacks() is not None) is lacks


def test_faults_declare_the_nodes_they_take(tmp_path: Path) -> None:
    """The scheduler relies on it."""
    taking = {name for name, kind in NEMESES.items() if kind.takes_nodes}
    assert taking == {
        "kill", "kill-all", "kill-placement", "pause", "restart", "wipe", "bit-flip", "truncate", "disk-full",
        "bad-page", "failed-fsync", "lost-writes", "vanish", "lose-node", "stall-log", "stall-state",
    }  # fmt: skip
    assert {name for name, kind in NEMESES.items() if kind.alone} == {"kill-all", "kill-placement", "restart"}


def test_every_fault_has_a_name_and_is_reached_by_it() -> None:
    assert all(kind.name == name and issubclass(kind, Nemesis) for name, kind in NEMESES.items())
    assert all(set(names) <= set(NEMESES) for names in GROUPS.values())
    for name in ("kill", "pause", "partition", "clock", "disk-full", "bit-flip", "lost-writes", "kill-placement"):
        assert name in {*NEMESES, *GROUPS}


async def test_a_link_that_two_faults_have_cut_is_whole_when_both_are_over(tmp_path: Path) -> None:
    shared = attack(tmp_path, 2)
    cluster: Any = shared.cluster
    cluster.network = Linked()
    one, other = PartitionOne(shared), PartitionOneWay(shared)
    await one.inject()
    (both,) = [tuple(link.split(">")) for link in await other.inject()]  # type: ignore[attr-defined]
    assert cluster.network.link(*both).cut
    await other.heal()
    assert cluster.network.link(*both).cut
    await one.heal()
    await one.heal()
    assert cluster.network.link(*both).plain


class Restarting(Nodes):
    """The last node is removed, permanently, while the first one is restarted."""

    async def stop(self, name: str) -> int:
        assert name in self.nodes
        self.nodes.pop(self.names[-1], None)
        return 0

    async def start(self, name: str) -> None: ...
    async def wait_ready(self) -> None: ...


async def test_a_rolling_restart_skips_a_node_that_was_removed_meanwhile(tmp_path: Path) -> None:
    cluster: Any = Restarting(tmp_path, 3)
    machine: Any = None
    assert await Restart(Attack(cluster, machine, random.Random(1))).inject() == ["n1", "n2"]
