"""Builds the image, starts three nodes from docker-compose.yml, injects faults and checks that no write is lost.

Writers send REST requests continuously and record the acknowledged writes (see writers.py). Containers are killed,
paused, stopped and partitioned. Writes must continue while a majority is up, and at the end every node must return
exactly the acknowledged writes. Prometheus and Grafana are not started (tests/deploy covers their files).

Run with `make compose-test`. The image, kvstore:compose-test, is kept as a cache; everything else is removed.
"""

import asyncio
import json
import os
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from tests.compose.compose import (
    BUILD_SECONDS_MAX,
    Compose,
    can_drop_packets,
    copy_project,
    engine_missing,
    own_address,
)
from tests.compose.writers import Ledger, Writers

FOUNDERS = ("n1", "n2", "n3")
GAP_SECONDS_MAX = 12.0
"""Longest allowed gap between acknowledgements while a majority is up: an election, plus attempts on a dead node that
take ATTEMPT_SECONDS each."""

if missing := engine_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(BUILD_SECONDS_MAX + 100)]


@pytest.fixture(scope="module")
def compose(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Compose]:
    folder, address = tmp_path_factory.mktemp("project"), own_address(77)
    copy_project(folder, address)
    one = Compose(f"kvstore-test-{os.getpid()}", address, {"KVSTORE_IMAGE": "kvstore:compose-test"}, folder)
    ready = False
    failed_before = request.session.testsfailed
    try:
        one("up", "-d", "--build", *FOUNDERS, seconds=BUILD_SECONDS_MAX)
        one.wait_healthy(FOUNDERS)
        ready = True
        yield one
    finally:
        if not ready or request.session.testsfailed > failed_before:
            print(one("logs", "--no-color", "--tail", "60"))
        one("--profile", "five", "down", "-v", "--remove-orphans")


@pytest.fixture(scope="module")
def ledger() -> Ledger:
    return Ledger()


@pytest.fixture
def writers(compose: Compose, ledger: Ledger) -> Writers:
    return Writers(ledger, [compose.url(node) for node in FOUNDERS])


def other_than(node: str) -> str:
    return next(one for one in FOUNDERS if one != node)


def everything(compose: Compose, node: str) -> dict[str, str]:
    """Read all keys through this node with a paginated linearizable scan."""
    found: dict[str, str] = {}
    cursor = ""
    while True:
        page = compose.get(node, f"/v1/kv/default?limit=1000{cursor and '&cursor=' + quote(cursor)}")
        found |= {one["key"]: one["value"] for one in page["items"]}
        cursor = page.get("cursor") or ""
        if not cursor:
            return found


def exported(compose: Compose, node: str) -> dict[str, str]:
    lines = compose.exec(node, "kvctl", "export", "-").splitlines()
    return {one["key"]: one["value"] for one in map(json.loads, lines)}


async def attack(compose: Compose, *command: str) -> None:
    await asyncio.to_thread(compose.do, *command)


def test_the_container_is_as_small_and_powerless_as_it_should_be(compose: Compose) -> None:
    """The container has a non-root user, no compiler and a read-only file system."""
    assert compose.exec("n1", "id", "-u").strip() == "10001"
    found = compose.exec("n1", "sh", "-c", "command -v gcc cc make || echo none; touch /opt/x 2>&1 || true")
    assert found.splitlines()[0] == "none"
    assert "Read-only" in found


def test_members_and_zones(compose: Compose) -> None:
    members = compose.members("n2")
    assert {one["name"]: one["labels"] for one in members} == {
        "n1": {"zone": "a"}, "n2": {"zone": "b"}, "n3": {"zone": "c"},
    }  # fmt: skip
    assert {one["state"] for one in members} == {"alive"}


async def test_the_leader_is_killed(compose: Compose, writers: Writers) -> None:
    leader = compose.leader("n1")
    async with writers:
        await attack(compose, "kill", leader)
        await writers.progress()
        await attack(compose, "start", leader)
        await asyncio.to_thread(compose.wait_ready, leader)
        await writers.progress()
    assert writers.longest_gap < GAP_SECONDS_MAX


async def test_the_leader_is_paused(compose: Compose, writers: Writers) -> None:
    """The paused leader's connections stay open, so followers detect the failure only by the election timeout."""
    leader = compose.leader("n1")
    async with writers:
        await attack(compose, "pause", leader)
        try:
            await writers.progress()
            assert await asyncio.to_thread(compose.leader, other_than(leader)) != leader
        finally:
            await attack(compose, "unpause", leader)
        await writers.progress()
    assert writers.longest_gap < GAP_SECONDS_MAX


@pytest.mark.skipif(not can_drop_packets(), reason="packets can be dropped by root only, with nsenter and iptables")
async def test_the_leader_is_cut_off_and_clients_still_reach_it(compose: Compose, writers: Writers) -> None:
    """The old leader must reject linearizable reads, because a new leader may have committed writes."""
    leader = compose.leader("n1")
    async with writers:
        with compose.packets_dropped(leader, [one for one in FOUNDERS if one != leader]):
            await writers.progress()
            with pytest.raises(urllib.error.HTTPError) as refused:
                await asyncio.to_thread(
                    urllib.request.urlopen, f"{compose.url(leader)}/v1/kv/default/written-0", None, 20
                )
            assert refused.value.status in (503, 504)
            refused.value.close()
        await writers.progress()
    assert writers.longest_gap < GAP_SECONDS_MAX
    await asyncio.to_thread(compose.wait_healthy, FOUNDERS)


async def test_the_leader_is_unplugged(compose: Compose, writers: Writers) -> None:
    """The leader's name stops resolving, and may later resolve to a different address."""
    leader = compose.leader("n1")
    async with writers:
        unplugged = compose.unplugged(leader)
        await asyncio.to_thread(unplugged.__enter__)
        try:
            await writers.progress()
        finally:
            await asyncio.to_thread(unplugged.__exit__, None, None, None)
        await asyncio.to_thread(compose.wait_healthy, FOUNDERS)
        await writers.progress()
    assert writers.longest_gap < GAP_SECONDS_MAX


async def test_a_majority_is_killed(compose: Compose, writers: Writers) -> None:
    """A single node acknowledges no writes. Writes resume when a second node returns."""
    async with writers:
        await attack(compose, "kill", "n2", "n3")
        alone = Writers(Ledger(), [compose.url("n1")])
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(4), alone:
                pytest.fail("a node alone has acknowledged writes")
        await attack(compose, "start", "n2")
        await writers.progress()
        await attack(compose, "start", "n3")
        await writers.progress()
    await asyncio.to_thread(compose.wait_healthy, FOUNDERS)


async def test_each_node_is_restarted_gracefully(compose: Compose, writers: Writers) -> None:
    """Follows the documented rolling restart: stop, start and wait for readiness, one node at a time."""
    async with writers:
        for node in FOUNDERS:
            await attack(compose, "stop", node)
            assert compose.inspect(node, "{{.State.ExitCode}}") == "0", (
                "it did not end by itself within the grace period"
            )
            await attack(compose, "start", node)
            await asyncio.to_thread(compose.wait_ready, node)
    assert writers.longest_gap < GAP_SECONDS_MAX


def test_down_and_up_keeps_everything(compose: Compose, ledger: Ledger) -> None:
    compose("down")
    compose("up", "-d", *FOUNDERS)
    compose.wait_healthy(FOUNDERS)
    assert everything(compose, "n1") == ledger.acknowledged


async def test_five_nodes_in_three_zones_lose_a_zone(compose: Compose, writers: Writers) -> None:
    """n4 and n5 join through the `five` profile. Killing zone a (n1 and n4) leaves every shard a majority."""
    compose("--profile", "five", "up", "-d", *FOUNDERS, "n4", "n5")
    compose.wait_healthy([*FOUNDERS, "n4", "n5"])
    zones = {one["name"]: one["labels"]["zone"] for one in compose.members("n5")}
    assert zones == {"n1": "a", "n2": "b", "n3": "c", "n4": "a", "n5": "b"}
    for shard in json.loads(compose.exec("n5", "kvctl", "-o", "json", "shards")):
        assert len({zones[one["node"]] for one in shard["replicas"]}) == 3, shard
    async with writers:
        await attack(compose, "kill", "n1", "n4")
        await writers.progress()
        await attack(compose, "start", "n1", "n4")
        for node in ("n1", "n4"):
            await asyncio.to_thread(compose.wait_ready, node)
        await writers.progress()
    assert writers.longest_gap < GAP_SECONDS_MAX


def test_all_is_read_back_from_every_node(compose: Compose, ledger: Ledger) -> None:
    assert len(ledger.acknowledged) > 500
    for node in (*FOUNDERS, "n4", "n5"):
        assert everything(compose, node) == ledger.acknowledged
    assert exported(compose, "n3") == ledger.acknowledged


def test_nothing_was_killed_for_its_memory_or_ended_by_itself(compose: Compose) -> None:
    for node in FOUNDERS:
        logs = subprocess.run(
            ["docker", "logs", compose.container(node)], capture_output=True, text=True, check=False
        ).stderr
        assert "CRITICAL" not in logs
        assert compose.inspect(node, "{{.State.OOMKilled}} {{.RestartCount}}") == "false 0"
