"""The settings and directories of `kvstore serve --processes`."""

import errno
import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.base.errors import StartRefused
from kvstore.cli.server.settings import resolve
from kvstore.node.supervisor import host_directory
from kvstore.node.supervisor.host_plan import plan_host
from kvstore.storage.directory import DataDirectory
from tests.storage.blindness import blind_to

FOUNDERS = "a=127.0.0.1:100,b=127.0.0.2:100,c=127.0.0.3:100"


def plan(data, variables=None, config_file=None, **flags):
    flags = {"name": "a", "data": str(data), "listen": "127.0.0.1:100", "processes": "3"} | flags
    flags = {name.replace("_", "-"): value for name, value in flags.items()}
    settings = resolve(flags=flags, variables=variables or {}, config_file=config_file)
    return plan_host(settings.config, settings.processes, settings.values)


def node(host, place):
    """The configuration that the node's own process arrives at."""
    return resolve(flags=json.loads(json.dumps(host.values(place))), variables={}, config_file=None).config


def make_node(path):
    DataDirectory.open(path, map_bytes=1 << 20).close()


def test_each_node_gets_the_settings_with_its_own_name_directory_and_ports(tmp_path):
    (tmp_path / "secret").write_text("s" * 32)
    (tmp_path / "node.toml").write_text('processes = 2\nelection-ms = 2000\n[labels]\nzone = "z,1"')
    host = plan(
        tmp_path,
        {"KVSTORE_CLUSTER_SECRET_FILE": str(tmp_path / "secret")},
        tmp_path / "node.toml",
        processes=None,
        listen="[::]:100",
        insecure=True,
        initial_cluster=FOUNDERS,
        etcd_listen="[::1]:200,[::1]:202=events",
        etcd_advertise="localhost:300",
    )
    (tmp_path / "node.toml").unlink()
    first, second = node(host, 0), node(host, 1)
    assert (first.name, first.data, len(first.initial_cluster)) == ("a", tmp_path / "node-1", 3)
    assert (first.labels, first.election_ms) == ({"zone": "z,1", "host": "a"}, 2_000)
    assert first.cluster_secrets == (b"s" * 32,)
    assert second == replace(
        first,
        name="a.2",
        data=tmp_path / "node-2",
        listen="[::]:101",
        advertise="127.0.0.1:101",
        etcd_listen=("[::1]:201", "[::1]:203=events"),
        etcd_advertise=("localhost:301",),
        initial_cluster={},
        join=("127.0.0.1:100", "127.0.0.2:100", "127.0.0.3:100"),
    )
    assert node(plan(tmp_path, labels="host=m1"), 2).labels == {"host": "m1"}


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ({"processes": "0"}, "--processes: must be 1 to 64"),
        ({"processes": "65"}, "--processes: must be 1 to 64"),
        ({"listen": "127.0.0.1:0"}, "needs a port from 1 to 65533"),
        ({"advertise": "127.0.0.1:65534"}, "needs a port from 1 to 65533"),
        ({"etcd_listen": "127.0.0.1:98"}, "--listen 127.0.0.1:100 and --etcd-listen 127.0.0.1:98 overlap"),
        ({"etcd_listen": "0.0.0.0:200,127.0.0.1:202=b", "insecure": True}, "each takes 3 consecutive ports"),
        ({"etcd_listen": "127.0.0.1:200", "etcd_advertise": "127.0.0.1:101"}, "--etcd-advertise 127.0.0.1:101 overlap"),
        ({"initial_cluster": "a=127.0.0.1:100,b=127.0.0.1:102"}, "starts a.3 at 127.0.0.1:102"),
        ({"initial_cluster": "a=127.0.0.1:100,a.2=127.0.0.2:100"}, "list only each host's first node"),
        ({"name": "a" * 62}, "use 1 to 63 letters"),
    ],
)
def test_settings_that_cannot_work_are_refused(tmp_path, flags, says):
    with pytest.raises(StartRefused, match=says):
        plan(tmp_path, **flags)


@pytest.mark.parametrize("founders", [None, "a=127.0.0.1:100"])
def test_a_first_node_that_lost_its_directory_does_not_found_a_second_cluster(tmp_path, founders):
    host = plan(tmp_path, initial_cluster=founders)
    assert node(host, 0).join == ()
    make_node(tmp_path / "node-3")
    assert (node(host, 0).join, node(host, 0).initial_cluster) == (("127.0.0.1:102",), {})


def check(root, processes):
    with host_directory.locked(root, name="a", processes=processes):
        pass


def test_a_directory_that_cannot_be_seen_is_not_taken_for_an_empty_one(tmp_path):
    make_node(tmp_path / "node-3")
    with blind_to(tmp_path / "node-3" / "FORMAT", errno.EACCES):
        assert node(plan(tmp_path), 0).join == ("127.0.0.1:102",)
        with pytest.raises(StartRefused, match=r"leaves out a\.3"):
            check(tmp_path, 2)


def test_no_file_that_cannot_be_seen_is_left_behind_by_the_move(tmp_path):
    make_node(tmp_path)
    with blind_to(tmp_path / "state", errno.EIO), pytest.raises(StartRefused, match="can't move"):
        host_directory.divide(tmp_path)
    assert (tmp_path / "FORMAT").exists()


def test_fewer_processes_are_refused_until_the_others_were_removed(tmp_path):
    for number in (1, 2, 3):
        make_node(tmp_path / f"node-{number}")
    check(tmp_path, 4)
    with pytest.raises(StartRefused, match=r"leaves out a\.3: start with --processes 3"):
        check(tmp_path, 2)
    host_directory.mark_removed(tmp_path / "node-3")
    check(tmp_path, 2)
    with pytest.raises(StartRefused, match=r"leaves out a\.2"):
        check(tmp_path, 1)


def test_a_directory_that_is_in_use_or_foreign_is_refused(tmp_path):
    with host_directory.locked(tmp_path, name="a", processes=2), pytest.raises(StartRefused, match="is in use"):
        check(tmp_path, 2)
    directory = DataDirectory.open(tmp_path / "node-2", map_bytes=1 << 20)
    assert host_directory.in_use(tmp_path) == {tmp_path / "node-2": os.getpid()}
    directory.close()
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "notes").touch()
    with pytest.raises(StartRefused, match="it contains 'notes'"):
        check(tmp_path / "other", 2)


@pytest.mark.parametrize("renames", range(6))
def test_a_single_node_moves_whole_wherever_the_move_is_interrupted(tmp_path, monkeypatch, renames):
    make_node(tmp_path)
    stamp = (tmp_path / "FORMAT").read_text().split()[-1]
    for name in ("policy", "recovery-1.json", "audit.log"):
        (tmp_path / name).touch()
    rename, done = Path.rename, []

    def failing(source, target):
        if len(done) == renames:
            raise OSError("interrupted")
        done.append(rename(source, target))

    with monkeypatch.context() as patch, pytest.raises(StartRefused, match="interrupted"):
        patch.setattr(Path, "rename", failing)
        host_directory.divide(tmp_path)
    if renames:
        with pytest.raises(StartRefused, match="not a kvstore data directory"):
            make_node(tmp_path)
    assert host_directory.is_divided(tmp_path)
    assert host_directory.divide(tmp_path)
    assert not host_directory.divide(tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["LOCK", "audit.log", "node-1"]
    assert sorted(os.listdir(tmp_path / "node-1")) == [
        "FORMAT",
        "FORMAT.copy",
        "SUSPECT",
        "log",
        "policy",
        "recovery-1.json",
        "state",
    ]
    moved = DataDirectory.open(tmp_path / "node-1", map_bytes=1 << 20)
    moved.close()
    assert moved.stamp == stamp


def test_a_move_that_cannot_succeed_does_not_begin(tmp_path):
    root = tmp_path / "data"
    make_node(root)
    (root / "log").rename(tmp_path / "log")
    (root / "log").symlink_to("../log")
    with pytest.raises(StartRefused, match="relative link"):
        host_directory.divide(root)
    make_node(root / "node-1")
    with pytest.raises(StartRefused, match="which is in use"):
        host_directory.divide(root)
    assert not host_directory.is_divided(root)
    make_node(root)
