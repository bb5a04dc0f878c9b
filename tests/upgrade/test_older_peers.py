"""A running node from before the previous release is refused, and neither side is harmed."""

import pytest

from kvstore.testing.polling import until
from tests.upgrade import contents
from tests.upgrade.clusters import (
    check_protected,
    directory_format,
    fill,
    kvctl,
    refused_start,
    released_cluster,
    replace_program,
    risen,
    settled,
    status,
)
from tests.upgrade.programs import PREVIOUS, RELEASE_0_1, RELEASE_0_4, RELEASE_0_5, VERSIONS, each_release, program_of

pytestmark = pytest.mark.slow

REFUSAL = "runs a release before 0.6.0"


async def start(cluster, program, *names):
    for name in names:
        cluster[name].surroundings = program
    await cluster.start(*names)


async def check_upgraded(cluster, generation):
    await cluster.wait_ready()
    await until(lambda: risen(cluster))
    await check_protected(cluster)
    await kvctl(cluster, {}, "check")
    async with cluster.client(timeout=30) as kv:
        assert await contents.stored_keys(kv) == contents.keys_after(generation)


@each_release(last=RELEASE_0_5)
async def test_a_refused_node_goes_back_and_the_cluster_opens_after_a_stop(tmp_path, release):
    """Of two nodes, each is needed for every write."""
    cluster, old = released_cluster(tmp_path, 2, release)
    async with cluster:
        await settled(cluster, release)
        await fill(cluster, release, 0)
        await cluster.kill("n1")
        before = directory_format(tmp_path / "n1")
        assert REFUSAL in await refused_start(cluster["n1"], {})
        assert directory_format(tmp_path / "n1") == before
        await start(cluster, old, "n1")
        await cluster.wait_ready()
        await fill(cluster, release, 1)

        assert REFUSAL in await refused_start(cluster.joining("n3"), {})
        del cluster.nodes["n3"]  # had it become a member, the version could not rise

        await cluster.kill("n1", "n2")
        await start(cluster, {}, "n1", "n2")
        await check_upgraded(cluster, 1)


@pytest.mark.parametrize("release", [RELEASE_0_1, RELEASE_0_4, RELEASE_0_5], ids=VERSIONS.get)
async def test_a_node_that_starts_later_gets_no_entry_and_no_version(tmp_path, release):
    cluster, old = released_cluster(tmp_path, 3, release)
    async with cluster:
        await settled(cluster, release)
        await fill(cluster, release, 0)
        await cluster.kill(*cluster.nodes)
        await start(cluster, {}, "n1", "n2")
        await cluster.wait_ready()
        await start(cluster, old, "n3")

        async def is_refused():
            return "every member must run 0.6.0 or later" in cluster["n3"].log.read_text()

        await until(is_refused)
        before = await cluster.replica("n3")
        async with cluster.client(timeout=30) as kv:
            await kv.put("timed", "2", ttl=600)  # 0.1 could not decode it
            await contents.change(kv, 1)
        assert (await cluster.replica("n3"))["applied"] == before["applied"]
        for name in cluster.nodes:
            assert (await status(cluster, name)).get("cluster_version", "0.1.0") == VERSIONS[release]

        await replace_program(cluster, "n3", {})
        await check_upgraded(cluster, 1)


async def test_peers_of_the_previous_release_are_accepted_once_no_older_member_is_left(tmp_path):
    """The last node of a roll from 0.5 to 0.6 skips it, so no node knows cluster version 0.6.0 when it starts."""
    cluster, _ = released_cluster(tmp_path, 3, RELEASE_0_5)
    async with cluster:
        await settled(cluster, RELEASE_0_5)
        await fill(cluster, RELEASE_0_5, 0)
        for name in ("n1", "n2"):
            await replace_program(cluster, name, program_of(PREVIOUS))
        await replace_program(cluster, "n3", {})
        await settled(cluster, PREVIOUS)
        await cluster.kill("n1")  # so every write needs n3
        await fill(cluster, PREVIOUS, 1)
        await start(cluster, {}, "n1")
        await cluster.wait_ready("n1")
        await replace_program(cluster, "n2", {})
        await check_upgraded(cluster, 1)
