"""The data directory of every release opens whole. A single node has no peer that could repair it."""

import pytest

from kvstore.storage.directory import FORMAT_VERSION
from kvstore.testing.polling import until
from tests.upgrade import contents
from tests.upgrade.clusters import (
    check_protected,
    directory_format,
    fill,
    kvctl,
    released_cluster,
    replace_program,
    risen,
    settled,
)
from tests.upgrade.programs import RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, VERSIONS, each_release

pytestmark = pytest.mark.slow


@each_release()
@pytest.mark.parametrize("kill", [False, True], ids=["stopped", "killed"])
async def test_a_directory_opens_whole(tmp_path, release, kill):
    cluster, old = released_cluster(tmp_path, 1, release)
    async with cluster:
        await settled(cluster, release)
        await fill(cluster, release, 0)
        await replace_program(cluster, "n1", old)  # moves the data into LMDB
        await fill(cluster, release, 1)
        await replace_program(cluster, "n1", {}, kill=kill)
        assert directory_format(tmp_path / "n1") == FORMAT_VERSION
        async with cluster.client(timeout=30) as kv:
            assert await contents.stored_keys(kv) == contents.keys_after(1)
            await until(lambda: risen(cluster))
            await check_protected(cluster)
            await contents.check(kv, VERSIONS[release])
            if contents.since(VERSIONS[release], "0.3"):
                assert await kv.get("k", revision=int(await kv.get(contents.REVISION))) == b"old"
            await contents.change(kv, 2)
            await replace_program(cluster, "n1", {}, kill=True)
            assert await contents.stored_keys(kv) == contents.keys_after(2)


@each_release(RELEASE_0_3)
async def test_an_open_snapshot_and_a_watch_continue(tmp_path, release):
    cluster, _ = released_cluster(tmp_path, 1, release)
    async with cluster, cluster.client(timeout=30) as kv:
        await settled(cluster, release)
        await kv.put("k", "old")
        async with kv.snapshot() as view, kv.watch("k") as watch:
            await kv.put("k", "new")
            await replace_program(cluster, "n1", {})
            await until(lambda: risen(cluster))
            await kv.put("k", "newer")
            assert [(await watch.next(30)).value for _ in range(2)] == [b"new", b"newer"]
            assert await view.get("k") == b"old"


@pytest.mark.parametrize("release", [RELEASE_0_2, RELEASE_0_4], ids=VERSIONS.get)
async def test_a_recovery_raises_the_format_only_when_it_writes(tmp_path, release):
    cluster, _ = released_cluster(tmp_path, 1, release)
    data, survey, plan = tmp_path / "n1", tmp_path / "survey.json", tmp_path / "plan.json"
    async with cluster:
        await settled(cluster, release)
        await fill(cluster, release, 0)
        await cluster.kill("n1")
        before = directory_format(data)
        await kvctl(cluster, {}, "recover", "survey", data, "--out", survey)
        await kvctl(cluster, {}, "recover", "plan", survey, "--out", plan)
        await kvctl(cluster, {}, "recover", "apply", data, "--plan", plan, "--dry-run")
        assert directory_format(data) == before < FORMAT_VERSION
        await kvctl(cluster, {}, "recover", "apply", data, "--plan", plan, "--yes")
        assert directory_format(data) == FORMAT_VERSION
        await replace_program(cluster, "n1", {}, kill=True)
        async with cluster.client(timeout=30) as kv:
            assert await contents.stored_keys(kv) == contents.keys_after(0)
