"""Gossip distinguishes paused, killed and restarted processes, and the secret rotates without a restart.

The tests read the metrics and logs of real processes. Gossip runs at five times its usual speed, so that a suspicion is
resolved within seconds.
"""

import asyncio
import random
import re
import signal
import socket
import time
from pathlib import Path

import aiohttp
import pytest

from kvstore.server.gossip.authentication import PacketAuthenticator
from kvstore.server.gossip.member import INCARNATIONS_PER_BOOT
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import ProcessCluster
from tests.crash.checked_load import Load

QUICK = ("--gossip-ms", "200")
OLD, NEW = "the old secret, long enough", "the new secret, long enough"
_MEMBER = re.compile(r"member (\S+) \(node ([0-9a-f]{8}) at \S+, incarnation (\d+)\) is (\w+)")


async def gossip(cluster: ProcessCluster, name: str, kind: str = "members") -> dict[str, float]:
    """Return the node's kvstore_gossip_<kind> samples by label, or {} if the node does not respond."""
    url = f"http://{cluster[name].address}/metrics"
    try:
        async with aiohttp.ClientSession() as http, http.get(url, timeout=aiohttp.ClientTimeout(total=2)) as response:
            text = await response.text()
    except aiohttp.ClientError, TimeoutError:
        return {}
    found = re.findall(rf'^kvstore_gossip_{kind}(?:_total)?{{\w+="(\w+)"}} (\S+)$', text, re.MULTILINE)
    return {label: float(number) for label, number in found}


async def all_alive(cluster: ProcessCluster) -> None:
    names = [name for name, node in cluster.nodes.items() if node.running]

    async def alive() -> bool:
        return all([(await gossip(cluster, name)).get("alive") == len(names) for name in names])

    await until(alive)


def reported(cluster: ProcessCluster, by: str, of: str, since: int = 0) -> list[tuple[str, int, str]]:
    """Return (node id, incarnation, state) for each state change of member `of` in the log of node `by`."""
    lines = cluster[by].output(since)
    found = [match.groups() for line in lines if (match := _MEMBER.search(line)) is not None]
    return [(node, int(incarnation), state) for name, node, incarnation, state in found if name == of]


async def until_notified(
    cluster: ProcessCluster, by: str, of: str, state: str, *, since: int, seconds: float = 30
) -> None:
    async def is_notified() -> bool:
        return state in [one for *_, one in reported(cluster, by, of, since)]

    await until(is_notified, seconds=seconds)


@pytest.mark.slow
async def test_a_paused_process_comes_back_as_the_same_member(tmp_path: Path) -> None:
    """The process is resumed twice: while it is only suspected, and after it was declared dead."""
    async with ProcessCluster(tmp_path, flags=QUICK) as cluster:
        await all_alive(cluster)
        node, first, _ = reported(cluster, "n1", "n3")[0]
        for state in ("suspect", "dead"):
            since = cluster["n1"].output_bytes
            cluster["n3"].send(signal.SIGSTOP)
            await until_notified(cluster, "n1", "n3", state, since=since)
            cluster["n3"].send(signal.SIGCONT)
            await until_notified(cluster, "n1", "n3", "alive", since=since)
            await all_alive(cluster)
            changes = reported(cluster, "n1", "n3", since)
            assert {one for one, *_ in changes} == {node}
            assert [one for *_, one in changes].count("dead") == (state == "dead")
            _, incarnation, last = changes[-1]
            assert last == "alive"
            assert incarnation > first  # the same process refuted the report
            assert incarnation // INCARNATIONS_PER_BOOT == 1
            first = incarnation
        await cluster.wait_ready()


@pytest.mark.slow
async def test_a_killed_and_restarted_process_has_a_higher_incarnation(tmp_path: Path) -> None:
    """The node is restarted twice: after it was declared dead, and before its failure is detected."""
    async with ProcessCluster(tmp_path, flags=QUICK) as cluster:
        await all_alive(cluster)
        since = cluster["n1"].output_bytes
        for starts in (2, 3):
            await cluster.kill("n3")
            if starts == 2:
                await until_notified(cluster, "n1", "n3", "dead", since=since)
            await cluster.start("n3")

            async def is_back(starts: int = starts) -> bool:
                changes = reported(cluster, "n1", "n3", since)
                return bool(changes) and (changes[-1][1] // INCARNATIONS_PER_BOOT, changes[-1][2]) == (starts, "alive")

            await until(is_back)
            await all_alive(cluster)
        assert len({node for node, *_ in reported(cluster, "n1", "n3")}) == 1


@pytest.mark.slow
async def test_a_flood_of_noise_evicts_no_member(tmp_path: Path) -> None:
    """Sends 10,000 forged and garbage datagrams per second to each of three nodes in turn while clients write."""
    file = tmp_path / "secret"
    file.write_text(OLD)
    flags = ("--cluster-secret-file", str(file))  # with QUICK, a process that stalls for a second is declared dead
    async with ProcessCluster(tmp_path, flags=flags) as cluster, cluster.client() as kv, Load(kv, pause=0.01) as load:
        await all_alive(cluster)
        status = await cluster.get("n1", "/v1/status")
        since = {name: node.output_bytes for name, node in cluster.nodes.items()}
        for name, node in cluster.nodes.items():
            sent = await _flood(node.address, cluster_id=status["cluster_id"], seconds=1.0)
            await load.accepted(time.monotonic(), seconds=10)
            refused = await gossip(cluster, name, "refused")
            assert 100 < sum(refused.values()) <= sent, refused  # on a busy machine, the kernel drops most
            assert {"forged", "size", "version"} <= set(refused)
        await load.stop()
        await load.check()
        assert not load.outcomes.errors, load.outcomes.errors[:3]
        await all_alive(cluster)
        for name in cluster.nodes:
            for other in cluster.nodes:
                # The kernel may drop a probe with the noise. The suspicion is then refuted.
                assert {state for *_, state in reported(cluster, name, other, since[name])} <= {"suspect", "alive"}


async def _flood(address: str, *, cluster_id: str, seconds: float) -> int:
    """Send forged and garbage datagrams to the address, and return how many were sent."""
    host, _, port = address.rpartition(":")
    forger = PacketAuthenticator(cluster=cluster_id, node="f" * 32, boots=1, secrets=(b"a guess of the secret",))
    rng = random.Random(3)
    noise = [forger.wrap(rng.randbytes(rng.randrange(1, 1_300))) for _ in range(500)]
    noise += [rng.randbytes(rng.randrange(0, 1_500)) for _ in range(500)]
    sent, began = 0, time.monotonic()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as attacker:
        while (passed := time.monotonic() - began) < seconds:
            for _ in range(round(passed * 10_000) - sent):
                attacker.sendto(noise[sent % len(noise)], (host, int(port)))
                sent += 1
            await asyncio.sleep(0.005)
    return sent


@pytest.mark.slow
async def test_the_secret_is_changed_by_its_file_while_clients_write(tmp_path: Path) -> None:
    """Each rotation step is applied node by node. After each step, one node is restarted and must be able to rejoin."""
    file = tmp_path / "secret"
    file.write_text(OLD)
    flags = (*QUICK, "--cluster-secret-file", str(file))
    async with ProcessCluster(tmp_path, flags=flags) as cluster, cluster.client() as kv, Load(kv, pause=0.01) as load:
        await all_alive(cluster)
        since = {name: node.output_bytes for name, node in cluster.nodes.items()}
        for number, lines in enumerate(([OLD, NEW], [NEW, OLD], [NEW])):
            file.write_text("\n".join(lines))
            for name in cluster.nodes:
                before = cluster[name].output_bytes
                cluster[name].send(signal.SIGHUP)
                await _until_logged(cluster, name, "cluster secret reloaded", since=before)
                await load.accepted(time.monotonic(), seconds=10)
            restarted = f"n{number + 1}"
            assert await cluster[restarted].stop() == 0
            since[restarted] = cluster[restarted].output_bytes
            await cluster.start(restarted)
            await cluster.wait_ready()
            await all_alive(cluster)
        file.write_text("short")
        before = cluster["n1"].output_bytes
        cluster["n1"].send(signal.SIGHUP)
        await _until_logged(cluster, "n1", "cluster secret not reloaded", since=before)
        await load.stop()
        await load.check()
        assert not load.outcomes.errors, load.outcomes.errors[:3]
        for name in cluster.nodes:
            for other in cluster.nodes:
                assert "dead" not in [state for *_, state in reported(cluster, name, other, since[name])]
            refused = await gossip(cluster, name, "refused")
            assert not set(refused) & {"forged", "signed", "unsigned"}, refused


async def _until_logged(cluster: ProcessCluster, name: str, text: str, *, since: int) -> None:
    async def logged() -> bool:
        return any(text in line for line in cluster[name].output(since))

    await until(logged)
