"""A shard whose only replica is down is never given up by accident, and no check passes without it."""

import json
import urllib.error
import urllib.request

import pytest

from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl, on_loop, wait_members
from tests.damage.disks import SETTINGS

pytestmark = pytest.mark.slow


@pytest.fixture
def lost(tmp_path):
    """A cluster, the stopped node that has the only replica of keyspace `one`, the other nodes, and their kvctl."""
    with ThreadedCluster(3, data=tmp_path, **SETTINGS) as cluster:
        wait_members(cluster, 3)
        ctl = Kvctl(",".join(map(cluster.address, cluster.nodes)))
        ctl("settings", "set", "rebalance=false")
        ctl("keyspaces", "create", "one", "--replicas", "1")
        ctl("--keyspace", "one", "put", "key", "kept")
        (holder,) = (row["replicas"][0]["node"] for row in ctl.json("shards") if row["keyspace"] == "one")
        others = sorted(set(cluster.nodes) - {holder})
        cluster.stop(holder)
        ctl = Kvctl(",".join(map(cluster.address, others)))
        for each in (Kvctl(cluster.address(name)) for name in others):
            eventually(lambda each=each: state_of(each, holder) != "alive")
        yield cluster, holder, others, ctl


def state_of(ctl, name):
    return next((row["state"] for row in ctl.json("members") if row["name"] == name), None)


def status_of(cluster, name, path):
    try:
        with urllib.request.urlopen(f"http://{cluster.address(name)}{path}") as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


@pytest.mark.parametrize("as_host", [(), ("--host",)], ids=["node", "host"])
def test_its_node_is_removed_only_with_force(lost, as_host):
    _, holder, _, ctl = lost
    refusal = ctl("node", "remove", *as_host, holder, "--yes", exit_code=1).stderr
    assert f"of keyspace one can never have a majority without {holder}" in refusal
    assert state_of(ctl, holder) is not None

    assert ctl("node", "remove", *as_host, holder, "--yes", "--force").stdout == f"removed {holder}\n"
    eventually(lambda: state_of(ctl, holder) is None)
    assert "lacks part of keyspace one" in ctl("shards", exit_code=1).stderr


def test_a_removed_node_counts_as_gone_even_when_another_has_its_name(lost):
    cluster, holder, _, ctl = lost
    ctl("node", "remove", holder, "--yes", "--force")
    eventually(lambda: "a removed node cannot return" in ctl("doctor", exit_code=1).stdout)
    assert "systemctl start" not in ctl("doctor", exit_code=1).stdout

    on_loop(cluster, lambda local: local.add(holder, folder="new disk"))
    eventually(lambda: state_of(ctl, holder) == "alive")
    assert "lacks part of keyspace one" in ctl("shards", exit_code=1).stderr
    eventually(lambda: "without a running replica: keyspace one" in ctl("status", exit_code=1).stderr)
    assert any(one["level"] == "bad" and "keyspace one" in one["what"] + one["why"] for one in findings(ctl))

    ctl("keyspaces", "delete", "one", "--yes")
    eventually(lambda: ctl("status", exit_code=None).exit_code == 0)


def test_a_check_counts_it_once_and_claims_no_change(lost):
    *_, ctl = lost
    eventually(lambda: "without a running replica" in ctl("status", exit_code=None).stderr)
    shown = ctl("check", exit_code=1).stdout
    assert shown.splitlines()[-1] == "3 shards: 3 incomplete; 1 keyspace with unchecked keys"
    assert "may have" not in shown


def findings(ctl):
    return json.loads(ctl("doctor", "-o", "json", exit_code=1).stdout)


def test_after_a_restart_that_forgets_its_route_no_check_passes(lost):
    cluster, holder, others, ctl = lost
    for name in others:
        cluster.stop(name)
    for name in others:
        cluster.start(name)
    eventually(
        lambda: ctl("node", "can-stop", holder, exit_code=1).stderr.count(f"no report from {holder}"), seconds=60
    )
    assert "one" not in {row["keyspace"] for row in ctl.json("routes")["shards"]}

    assert "lacks part of keyspace one" in ctl("shards", exit_code=1).stderr
    assert "keyspace one have no known shard" in ctl("time", exit_code=1).stdout
    assert "UNAVAILABLE" in ctl("--keyspace", "one", "explain", "key", exit_code=1).stderr
    assert "usage of keyspace one may be too low" in ctl("keyspaces").stderr
    assert f"may be stored only on {holder}" in ctl("node", "remove", holder, "--yes", exit_code=1).stderr
    for name in others:
        assert (status_of(cluster, name, "/readyz"), status_of(cluster, name, "/readyz?partial=true")) == (503, 200)

    cluster.start(holder)
    assert ctl("--keyspace", "one", "get", "key").stdout == "kept"
    eventually(lambda: all(ctl(command, exit_code=None).exit_code == 0 for command in ("shards", "time", "status")))
