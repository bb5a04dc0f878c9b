"""A partitioned leader reports that it is unavailable, and no request to it hangs.

Uses production nodes patched to drop all Raft messages to and from one of them. Connections stay open, so only timeouts
can detect the partition.
"""

import asyncio
from typing import Any

import aiohttp
import pytest

from kvstore.base.errors import Unavailable
from kvstore.server.gossip.leader_hints import LeaderHints
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.replica.apply import Applier
from kvstore.server.transport.protocol import GroupMessage
from kvstore.testing import LocalCluster
from tests.node.serving import FAST, running, url


def isolate(cluster: LocalCluster, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Drop all Raft messages to and from the node until the patch is undone."""
    hosts = {node.multiraft: one for one, node in cluster.nodes.items()}
    own = cluster.nodes[name].admin.status()["node_id"]
    take = MultiRaft.on_messages

    def on_messages(multiraft: MultiRaft, node: str, messages: list[GroupMessage]) -> None:
        if hosts.get(multiraft) != name and node != own:
            take(multiraft, node, messages)

    monkeypatch.setattr(MultiRaft, "on_messages", on_messages)
    monkeypatch.setattr(LeaderHints, "receive", lambda *_: None)  # or gossip would reveal the new leader


async def _problem(request: Any) -> tuple[str, str]:
    """Return (code, outcome) of an error response."""
    async with request as response:
        assert response.status >= 400, await response.text()
        problem = await response.json()
        return problem["code"], problem["outcome"]


@pytest.fixture
def no_default_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a request's own timeout_ms can end it: a node that ignored it would hang the test."""
    for module in ("arguments", "fast_path"):
        monkeypatch.setattr(f"kvstore.server.api.rest.{module}.DEADLINE_MS_DEFAULT", 3_600_000)


@pytest.mark.usefixtures("no_default_deadline")
async def test_partitioned_leader_answers_within_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as (cluster, http):
        leader = await cluster.leader()
        path = url(cluster, leader, "/v1/kv/default/k?timeout_ms=700")
        async with http.get(url(cluster, leader, "/readyz")) as response:
            assert response.status == 200
        isolate(cluster, leader, monkeypatch)
        write, read = await asyncio.gather(_problem(http.put(path, data=b"v")), _problem(http.get(path)))
        assert write == ("TIMEOUT", "unknown")  # already proposed, so this node cannot know the outcome
        assert read == ("UNAVAILABLE", "failed")
        async with http.get(url(cluster, leader, "/readyz")) as response:
            assert response.status == 503
        async with http.get(url(cluster, leader, "/healthz")) as response:
            assert response.status == 200
        # By now it has stepped down: what is certainly not done fails definitely.
        assert await _problem(http.put(path, data=b"w")) == ("UNAVAILABLE", "failed")
        others = [name for name in cluster.nodes if name != leader]
        async with http.put(url(cluster, others[0], "/v1/kv/default/k"), data=b"others") as response:
            assert response.status == 200, await response.text()
        monkeypatch.undo()
        await cluster.wait_ready()
        async with http.get(url(cluster, leader, "/v1/kv/default/k")) as response:
            assert await response.read() == b"others"


@pytest.mark.usefixtures("no_default_deadline")
async def test_without_a_quorum_no_node_is_ready_and_nothing_hangs() -> None:
    async with running() as (cluster, http):
        leader = await cluster.leader()
        for name in [one for one in cluster.nodes if one != leader]:
            await cluster.kill(name)
        code, _ = await _problem(http.put(url(cluster, leader, "/v1/kv/default/k?timeout_ms=600"), data=b"v"))
        assert code in ("TIMEOUT", "UNAVAILABLE")
        for path in ("/readyz", "/readyz?partial=true"):
            async with http.get(url(cluster, leader, path)) as response:
                assert response.status == 503
        code, outcome = await _problem(http.get(url(cluster, leader, "/v1/kv/default/k?timeout_ms=300")))
        assert (code, outcome) == ("UNAVAILABLE", "failed")


@pytest.mark.slow
async def test_an_admin_request_without_a_quorum_does_not_blame_one_node() -> None:
    async with running() as (cluster, http):
        survivor = min(set(cluster.nodes) - {await cluster.leader(1)})
        for name in [one for one in cluster.nodes if one != survivor]:
            await cluster.kill(name)
        async with http.get(url(cluster, survivor, "/v1/settings")) as response:
            assert "may lack a quorum" in (await response.json(content_type=None))["detail"]


async def test_a_shard_without_a_leader_leaves_nodes_partially_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    async def statuses(path: str) -> set[int]:
        found = set()
        for name in cluster.nodes:
            async with http.get(url(cluster, name, path)) as response:
                found.add(response.status)
        return found

    async with running() as (cluster, http):
        async with http.put(url(cluster, "n1", "/v1/keyspaces/other")) as response:
            assert response.status < 300
        async with cluster.client(keyspace="other") as other:
            await other.put("k", "v")
        take = MultiRaft.on_messages
        monkeypatch.setattr(
            MultiRaft,
            "on_messages",
            lambda multiraft, node, all_: take(multiraft, node, [one for one in all_ if one.group != 2]),
        )
        async with http.put(url(cluster, "n1", "/v1/kv/default/k?timeout_ms=300"), data=b"wakes the shard"):
            pass
        async with asyncio.timeout(30):
            while await statuses("/readyz") != {503} or await statuses("/readyz?partial=true") != {200}:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert await statuses("/readyz?partial=1") == {400}


async def test_stopped_replica_is_reported_and_its_node_still_answers_for_the_shard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An assertion fails during apply. The node and its other shard stay up, and the other replicas take over."""
    async with running() as (cluster, http):
        apply_writes, stopped = Applier._apply_writes, []

        def broken(applier, replica, state, entry, stamp, writes, own):
            """Fails in whichever replica proposed the put, since a slow machine may have changed the leader."""
            if replica.group == 2 and own is not None and any(one.operations for one in writes) and not stopped:
                stopped.extend(name for name, node in cluster.nodes.items() if node.multiraft.core.applier is applier)
                replica.proposals.put_back(own)
                raise AssertionError("made up")
            return apply_writes(applier, replica, state, entry, stamp, writes, own)

        monkeypatch.setattr(Applier, "_apply_writes", broken)
        first = url(cluster, await cluster.leader(), "/v1/kv/default/k?timeout_ms=30000")
        assert await _problem(http.put(first, data=b"v")) == ("TIMEOUT", "unknown")
        (leader,) = stopped
        node = cluster.nodes[leader]
        async with http.get(url(cluster, leader, "/v1/status")) as response:
            rows = {row["id"]: row for row in (await response.json())["shards"]}
        assert rows[2]["role"] == "failed"
        assert "made up" in rows[2]["problem"]
        assert not rows[1]["problem"]
        assert not node.fatal.done()
        assert await cluster.leader() != leader
        async with http.put(url(cluster, leader, "/v1/kv/default/k?timeout_ms=30000"), data=b"w") as response:
            assert response.status == 200, await response.text()  # forwarded


async def test_client_of_a_partitioned_leader_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(nodes=3, **FAST) as cluster, cluster.client() as kv, aiohttp.ClientSession():
        await kv.put(b"k", b"1")
        isolate(cluster, await cluster.leader(), monkeypatch)
        async with asyncio.timeout(10):
            await kv.put(b"k", b"2")
            assert await kv.get(b"k") == b"2"


async def test_leadership_is_not_transferred_to_an_unresponsive_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """The shard would reject writes until the leader aborts the transfer, one election timeout later."""
    async with running() as (cluster, _):
        leader = await cluster.leader()
        silent = next(name for name in cluster.nodes if name != leader)
        node = cluster.nodes[leader]
        replica = node.multiraft.core.replicas[2]
        place = next(
            one.replica_id
            for one in (replica.state.descriptor.replicas if replica.state else ())
            if one.node == cluster.nodes[silent].admin.status()["node_id"]
        )
        isolate(cluster, silent, monkeypatch)

        async def unheard() -> bool:
            return not replica.raw.status().progress[place].is_active

        await cluster.until(unheard)
        with pytest.raises(Unavailable, match="has not answered"):
            await node.admin.perform("transfer", {"shard": 2, "node": silent})
        assert not replica.raw.status().transfer_target
        monkeypatch.undo()
        await cluster.wait_ready()
