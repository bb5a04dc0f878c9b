"""`kvctl recover` never builds on a damaged replica, and brings a stopped shard back from the intact one."""

import hashlib
import json
import os
import shutil
from types import SimpleNamespace

import pytest

from kvstore.base.errors import Compacted
from kvstore.base.ids import META_SHARD
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, wait_members
from tests.damage.disks import SETTINGS, damage_pages, emptied, flip, flush, in_record, marker, rest, zeroed

pytestmark = pytest.mark.slow

SHARD = 2
NAMES = ("n1", "n2", "n3")
kvctl = Kvctl("127.0.0.1:1")  # these commands work offline


def surveyed(folder):
    """Returns the files, and each survey's warnings."""
    files = [str(folder / f"{name}.json") for name in NAMES]
    return files, [
        kvctl("recover", "survey", str(folder / name), "--out", file).stderr
        for name, file in zip(NAMES, files, strict=True)
    ]


def digests(folder):
    files = (path for name in NAMES for path in (folder / name).rglob("*") if path.is_file())
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files if path.name != "LOCK"}


def replica_on(cluster, name):
    return cluster.nodes[name].multiraft.core.replicas.get(SHARD)


def wait_replicated(cluster, keeper):
    def voters():
        (row,) = [row for row in json.loads(rest(cluster, keeper, "GET", "shards")) if row["id"] == SHARD]
        return sum(one["role"] == "voter" for one in row["replicas"])

    eventually(lambda: voters() == 3)
    eventually(lambda: Kvctl(endpoints_of(cluster))("check", exit_code=None).exit_code == 0)


def test_a_shard_with_one_emptied_and_one_damaged_replica_comes_back(tmp_path):
    data = {b"%03d" % number: marker() for number in range(200)}
    with ThreadedCluster(3, data=tmp_path, **SETTINGS) as cluster:
        wait_members(cluster, 3)
        rest(cluster, "n1", "PATCH", "settings", {"rebalance": False})
        with cluster.sync_client(timeout=30) as kv:
            kv.put_many(data)
            flush(cluster, SHARD)
            leader = cluster.leader(SHARD)
            dropped, intact = sorted(set(NAMES) - {leader})

            async def send_no_snapshots(local):
                for node in local.nodes.values():
                    node.multiraft.snapshots.send = lambda *_: None

            on_loop(cluster, send_no_snapshots)
            flip(tmp_path / dropped, data[b"010"])
            assert rest(cluster, dropped, "GET", "kv/default/010?consistency=stale") == data[b"010"]
            eventually(lambda: (replica := replica_on(cluster, dropped)) and replica.state is None)
            flip(tmp_path / leader, data[b"150"])
            kv.put(b"150", data[b"150"])  # applying it stops the leader, whose rebuild has to wait for the other
            assert replica_on(cluster, leader).witness
        for name in NAMES:
            cluster.stop(name)

        before = digests(tmp_path)
        files, warnings = surveyed(tmp_path)
        assert [name for name, text in zip(NAMES, warnings, strict=True) if "damaged" not in text] == [intact]
        plan = str(tmp_path / "plan.json")
        summary = kvctl("recover", "plan", *files, "--out", plan).stdout
        assert f"shard 2: recovers from {intact} alone" in summary
        assert all(f"the replica on {name} is DAMAGED" in summary for name in (leader, dropped))
        for name in NAMES:
            kvctl("recover", "apply", str(tmp_path / name), "--plan", plan, "--dry-run")
        assert digests(tmp_path) == before
        for name in NAMES:
            kvctl("recover", "apply", str(tmp_path / name), "--plan", plan, "--yes")

        for name in NAMES:
            cluster.start(name)
        cluster.wait_ready()
        with cluster.sync_client(timeout=30) as kv:
            assert {item.key: item.value for item in kv.scan()} == data
        wait_replicated(cluster, intact)


def test_an_etcd_keyspace_is_compacted_past_its_lost_writes(tmp_path):
    with ThreadedCluster(3, data=tmp_path) as cluster:
        wait_members(cluster, 3)
        rest(cluster, "n1", "PUT", "keyspaces/k8s", {"kind": "etcd"})
        with cluster.sync_client(keyspace="k8s", timeout=30) as kv:
            kv.put("key", "kept")
            eventually(lambda: all(3 in node.multiraft.core.replicas for node in cluster.nodes.values()))
            flush(cluster, 3)
            cluster.stop("n3")
            lost = kv.put("key", "lost")
        cluster.stop("n1")
        cluster.stop("n2")
        survey, plan = str(tmp_path / "n3.json"), str(tmp_path / "plan.json")
        kvctl("recover", "survey", str(tmp_path / "n3"), "--out", survey)
        kvctl("recover", "plan", survey, "--out", plan)
        kvctl("recover", "apply", str(tmp_path / "n3"), "--plan", plan, "--yes")
        cluster.start("n3")
        with cluster.sync_client(keyspace="k8s", timeout=30) as kv:
            assert kv.get("key") == b"kept"
            with pytest.raises(Compacted):
                kv.get("key", revision=lost)
            revision = kv.put("key", "new")
            assert kv.get("key", revision=revision - 1) == b"kept"


def test_damage_anywhere_in_a_replica_disqualifies_it(tmp_path):
    replaced, value, keyspace = marker(), marker(), "k" + marker().decode()
    with ThreadedCluster(3, data=tmp_path, **SETTINGS) as cluster:
        rest(cluster, "n1", "PUT", f"keyspaces/{keyspace}", {})
        with cluster.sync_client(timeout=30) as kv:
            kv.put(b"key", replaced)
            kv.put(b"key", value)
        flush(cluster, SHARD)
        flush(cluster, META_SHARD)
        for name in NAMES:
            cluster.stop(name)
    plan = str(tmp_path / "plan.json")

    flip(tmp_path / "n1", replaced)  # in history only
    flip(tmp_path / "n1", in_record(keyspace))
    files, _ = surveyed(tmp_path)
    shards = kvctl.json("recover", "plan", *files, "--out", plan)["shards"]
    assert [(one["group"], one["keeper"]) for one in shards if one["corrupt"]] == [(META_SHARD, ""), (SHARD, "")]

    flip(tmp_path / "n3", value)
    files, _ = surveyed(tmp_path)
    assert "shard 2: recovers from n2 alone" in kvctl("recover", "plan", *files, "--out", plan).stdout

    flip(tmp_path / "n2", value)  # after its survey
    for option in ("--dry-run", "--yes"):
        refused = kvctl("recover", "apply", str(tmp_path / "n2"), "--plan", plan, option, exit_code=1)
        assert "the plan keeps this replica of shard 2, but it is damaged" in refused.stderr

    files, _ = surveyed(tmp_path)
    refused = kvctl("recover", "plan", *files, "--out", plan, exit_code=1)
    assert "shard 2 has only damaged copies (n1: " in refused.stderr
    assert "kvctl restore" in refused.stderr


def test_damaged_pages_are_found_without_changing_them(tmp_path, monkeypatch):
    data = {b"%04d" % number: marker() for number in range(2_000)}
    with ThreadedCluster(3, data=tmp_path, **SETTINGS) as cluster:
        with cluster.sync_client(timeout=30) as kv:
            kv.put_many(data)
        flush(cluster, SHARD)
        for name in NAMES:
            cluster.stop(name)
        with monkeypatch.context() as full:
            full.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
            assert "opened in place" in kvctl("recover", "survey", str(tmp_path / "n2")).stderr
        damage_pages(tmp_path / "n1", data[b"0500"], zeroed)
        damage_pages(tmp_path / "n2", data[b"1000"], emptied)  # its records can all be saved
        damage_pages(tmp_path / "n3", data[b"1500"], zeroed)
        before, plan = digests(tmp_path), str(tmp_path / "plan.json")
        files, warnings = surveyed(tmp_path)
        assert ["shard 2 is damaged" in text for text in warnings] == [True, False, True]
        assert all("will rewrite the file" in text for text in warnings)
        assert "shard 2: recovers from n2 alone" in kvctl("recover", "plan", *files, "--out", plan).stdout
        kvctl("recover", "apply", str(tmp_path / "n1"), "--plan", plan, "--dry-run")
        with monkeypatch.context() as full:
            full.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
            assert "set TMPDIR" in kvctl("recover", "survey", str(tmp_path / "n1"), exit_code=1).stderr
        assert digests(tmp_path) == before

        owner = os.geteuid() or 65534  # root repairs the directory of a service's user
        for name in NAMES:
            folder = tmp_path / name
            for file in folder.rglob("*"):
                os.chown(file, owner, -1)
            (own := folder / "log" / "notes").touch()
            kvctl("recover", "apply", str(folder), "--plan", plan, "--yes")
            assert own.stat().st_uid == os.geteuid()
            own.unlink()
            assert [file for file in folder.rglob("*") if file.stat().st_uid != owner] == []
            cluster.start(name)
        cluster.wait_ready()
        with cluster.sync_client(timeout=30) as kv:
            assert {item.key: item.value for item in kv.scan()} == data
        wait_replicated(cluster, "n2")


def test_a_removed_node_is_left_out_of_a_plan_and_its_lost_keyspace_is_reported(tmp_path):
    with ThreadedCluster(3, data=tmp_path, **SETTINGS) as cluster:
        wait_members(cluster, 3)
        rest(cluster, "n1", "PUT", "keyspaces/single", {"replication_factor": 1})
        shard = eventually(lambda: on_loop(cluster, single_replica))
        (holder,) = (name for name, node in cluster.nodes.items() if shard in node.multiraft.core.replicas)
        others = sorted(set(NAMES) - {holder})
        cluster.stop(holder)
        ctl = Kvctl(",".join(map(cluster.address, others)))
        eventually(lambda: "alive" not in [one["state"] for one in ctl.json("members") if one["name"] == holder])
        ctl("node", "remove", holder, "--yes", "--force")
        eventually(lambda: "without a running replica: keyspace single" in ctl("status", exit_code=None).stderr)
        for name in others:
            cluster.stop(name)

        files, _ = surveyed(tmp_path)
        refusal = kvctl("recover", "plan", *files, "--out", str(tmp_path / "plan.json"), exit_code=1).stderr
        assert f"{holder} was removed from the cluster" in refusal

        for name in others:  # which now know no route to the shard
            cluster.start(name)
        eventually(lambda: "without a running replica: keyspace single" in ctl("status", exit_code=None).stderr)
        assert '"healthy":false' in ctl("status", "-o", "json", exit_code=1).stdout
        assert "some keys of keyspace single have no replica" in ctl("doctor", exit_code=1).stdout


async def single_replica(local):
    groups = [group for node in local.nodes.values() for group in node.multiraft.core.replicas if group > SHARD]
    return groups[0] if len(groups) == 1 else None
