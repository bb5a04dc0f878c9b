"""A node that had data forms no new cluster until the operator asks for one."""

import asyncio
import errno
import os
import shutil
from types import SimpleNamespace

import pytest

from kvstore.base.errors import StartedTooEarly, StartRefused
from kvstore.server.config.node import NodeConfig
from kvstore.server.meta.first_start import default_file, founding_obstacle
from kvstore.system.child_process import NO_FIRST_START_FILE
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from kvstore.testing.process_cluster import NodeProcess
from tests.cli.serve_process import ENVIRONMENT, running, serve, two_free_ports
from tests.node.members import QUICK
from tests.storage.blindness import blind_to


@pytest.mark.medium
@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_a_single_node_that_lost_its_volume_waits_for_it_or_for_the_operator(tmp_path, is_upgraded):
    file = tmp_path / "elsewhere" / "started"
    async with LocalCluster(nodes=1, first_start_file=file, **QUICK) as cluster, cluster.client(timeout=30) as kv:
        data, volume = cluster.folder / "n1", cluster.folder / "volume"
        await kv.put("key", b"value")
        if is_upgraded:
            await cluster.stop("n1")
            file.unlink()
            await cluster.start("n1")
        await cluster.kill("n1")
        data.rename(volume)
        for _ in range(2):  # the first attempt leaves new files
            with pytest.raises(StartRefused, match=f"n1 had data before.*`rm {file}`"):
                await cluster.start("n1")
        shutil.rmtree(data)
        volume.rename(data)
        await cluster.start("n1")
        assert await kv.get("key") == b"value"

        await cluster.kill("n1")
        shutil.rmtree(data)
        file.unlink()
        assert (await cluster.start("n1")).has_founded and file.exists()


@pytest.mark.medium
@pytest.mark.parametrize("record", [None, b"", b"\xff" * 40])
async def test_the_copy_that_a_move_has_left_behind_waits_for_the_volume_or_the_operator(tmp_path, record):
    async with LocalCluster(nodes=1, first_start_file=tmp_path / "started") as cluster:
        data, old, volume = (cluster.folder / name for name in ("n1", "old", "volume"))

        async def start_and_put(value):
            await cluster.start("n1")
            async with cluster.client(timeout=30) as kv:
                found = await kv.get("key")
                await kv.put("key", value)
            await cluster.stop("n1")
            return found

        await cluster.stop("n1")
        shutil.copytree(data, old)
        await start_and_put(b"on the volume")
        data.rename(volume)
        old.rename(data)
        for _ in range(3):  # refused starts do not add up
            with pytest.raises(StartedTooEarly, match=f"older copy.*`rm {tmp_path}/started.n1`"):
                await cluster.start("n1")
        data.rename(old)
        volume.rename(data)
        assert await start_and_put(b"later") == b"on the volume"

        shutil.rmtree(data)
        old.rename(data)
        (tmp_path / "started.n1").unlink()
        if record is not None:  # not evidence either
            (tmp_path / "started.n1").write_bytes(record)
        assert await start_and_put(b"on the copy") is None


@pytest.mark.medium
async def test_the_files_of_an_earlier_cluster_are_refused_and_a_crash_while_founding_is_not(tmp_path, monkeypatch):
    async with LocalCluster(nodes=1, first_start_file=tmp_path / "started", new_cluster=True, **QUICK) as cluster:
        data, beneath = cluster.folder / "n1", cluster.folder / "beneath the mount point"
        await cluster.stop("n1")
        data.rename(beneath)
        with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
            patch.setattr("kvstore.node.identity.remember_start", lambda *_: 1 / 0)
            await cluster.start("n1")
        await cluster.start("n1")

        await cluster.stop("n1")
        shutil.rmtree(data)
        beneath.rename(data)
        with pytest.raises(StartedTooEarly, match="has since started on other files"):
            await cluster.start("n1")


@pytest.mark.medium
async def test_a_new_machine_forms_no_cluster_with_founders_that_had_data(tmp_path):
    async with LocalCluster(nodes=2, first_start_file=tmp_path / "started", **QUICK) as cluster:
        for name in ("n1", "n2"):
            await cluster.kill(name)
            shutil.rmtree(cluster.folder / name)
        waiting = asyncio.create_task(cluster.start("n2"))
        await until((cluster.folder / "n2" / "FORMAT").exists)
        cluster._settings.update(first_start_file=tmp_path / "new", start_timeout_ms=1_000)
        with pytest.raises(StartRefused, match="n2 had data before"):
            await cluster.start("n1")
        (tmp_path / "started").unlink()
        cluster._settings.update(start_timeout_ms=60_000)
        await asyncio.gather(waiting, cluster.start("n1"))


@pytest.mark.slow
async def test_a_host_of_several_nodes_that_lost_its_volume_exits(tmp_path):
    file = tmp_path / "started"
    flags = ["--processes", "2", "--reserve-bytes", "0", "--first-start-file", str(file)]
    host = NodeProcess("a", tmp_path, port=two_free_ports(), flags=flags)
    await host.start()
    try:
        await until((host.data / "node-2" / "MEMBER").exists)
    finally:
        await host.stop()
    shutil.rmtree(host.data)
    await host.start()
    try:
        assert await host.ended(60) == 2
    finally:
        await host.kill()
    assert f"rm {file}" in "".join(host.output())


@pytest.mark.slow
@pytest.mark.parametrize("processes", ["1", "2"])
def test_serve_keeps_the_file_by_default(tmp_path, monkeypatch, processes):
    monkeypatch.delitem(ENVIRONMENT, NO_FIRST_START_FILE)
    monkeypatch.setitem(ENVIRONMENT, "XDG_STATE_HOME", str(tmp_path / "state"))
    flags = ("--name", "n1", "--reserve-bytes", "0", "--data")
    data = tmp_path / "data"
    with running(*flags, str(data)), running(*flags, str(tmp_path / "another cluster")):
        pass
    data.rename(tmp_path / "volume")

    refused = serve(*flags, f"{data}/", "--processes", processes, "--listen", f"127.0.0.1:{two_free_ports()}")
    assert "had data before" in refused.communicate(timeout=60)[1] and refused.returncode == 2
    with running(*flags, str(data), "--processes", processes, "--new-cluster"):
        pass


@pytest.mark.medium
async def test_new_cluster_keeps_existing_data(tmp_path, caplog):
    settings = {"first_start_file": tmp_path / "started", "new_cluster": True, **QUICK}
    async with LocalCluster(nodes=1, **settings) as cluster, cluster.client(timeout=30) as kv:
        await kv.put("key", b"value")
        await cluster.stop("n1")
        assert "remove --new-cluster" not in caplog.text
        await cluster.start("n1")
        assert await kv.get("key") == b"value" and "remove --new-cluster" in caplog.text


@pytest.mark.medium
async def test_a_file_that_cannot_be_written_stops_no_member_but_prevents_a_new_cluster(tmp_path, caplog):
    (tmp_path / "no folder").touch()
    async with LocalCluster(nodes=1, **QUICK) as cluster:
        await cluster.stop("n1")
        cluster._settings["first_start_file"] = tmp_path / "no folder" / "started"
        await cluster.start("n1")
        assert "can't write the first-start file" in caplog.text
        await cluster.stop("n1")
        shutil.rmtree(cluster.folder / "n1")
        with pytest.raises(StartRefused, match="cannot tell whether it had data"):
            await cluster.start("n1")


@pytest.fixture
def homes(tmp_path, monkeypatch):
    """Each account's home directory is named by its number."""
    monkeypatch.setattr("pwd.getpwuid", lambda user: SimpleNamespace(pw_dir=str(tmp_path / str(user))))
    return tmp_path


def test_the_default_file_is_refused_where_it_would_be_lost_with_the_data(homes):
    with pytest.raises(StartRefused, match="give --first-start-file"):
        default_file(homes / str(os.geteuid()), {})


def test_the_default_file_is_found_from_another_environment_or_account(homes, monkeypatch):
    data, owner = homes / "volume" / "n1", os.geteuid()
    file = default_file(data, {})
    assert file.parent == homes / str(owner) / ".local/state/kvstore"
    file.parent.mkdir(parents=True)
    file.touch()
    monkeypatch.setenv("HOME", str(homes / "other"))
    assert default_file(data, {"XDG_STATE_HOME": str(homes / "other")}) == file
    monkeypatch.setattr("os.geteuid", lambda: 54_321)
    assert default_file(data, {}) == file  # as the owner of the path

    moved = homes / "12345" / ".local/state/kvstore" / file.name
    moved.parent.mkdir(parents=True)
    file.rename(moved)
    assert default_file(data, {"SUDO_UID": "12345"}) == moved
    assert default_file(data, {}).is_relative_to(homes / "54321")


def test_a_file_that_cannot_be_seen_prevents_a_new_cluster(tmp_path):
    config = NodeConfig(name="n1", data=tmp_path / "data", first_start_file=tmp_path / "started")
    assert not founding_obstacle(config)
    with blind_to(tmp_path / "started", errno.EIO):
        assert "cannot tell whether it had data" in founding_obstacle(config)


def test_the_file_cannot_be_in_the_data_directory(tmp_path):
    with pytest.raises(StartRefused, match="must be outside --data"):
        NodeConfig(name="n1", data=tmp_path, first_start_file=tmp_path / "started")
