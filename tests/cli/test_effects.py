"""Commands say on stderr that they cannot finish, or what they weaken, and only then."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.cli.clusters import recording_server
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes
from tests.server.api.fake_admin import OPERATOR

ROOT = "root-token-of-the-test-cluster-0123456789"


def warnings(result):
    return [line.removeprefix("warning: ") for line in result.stderr.splitlines() if line.startswith("warning: ")]


def wait_for_driver(cluster):
    async def is_ready(local):
        progress = await local.nodes["n1"].admin.placement.drain_progress("n1")
        return progress["can_stop"] and progress["replicas"] == 2

    on_loop(cluster, lambda local: local.until(lambda: is_ready(local)))


@pytest.mark.slow
def test_a_stuck_drain_says_so_and_ends_once_a_node_joins():
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        wait_for_driver(cluster)
        name = next(one for one in ("n2", "n3") if one != cluster.leader(1))
        started = ctl("node", "drain", "--host", name, "-o", "json")
        (said,) = warnings(started)
        assert said.startswith(f"the drain of {name} cannot finish: ")
        assert "kvstore serve --join" in said
        assert f"kvctl node remove {name}" in said
        assert json.loads(started.stdout).items() >= {"stuck": True, "warnings": [said]}.items()
        assert warnings(ctl("node", "drain", name, "--wait", "--wait-max", "2", exit_code=1)) == [said]
        findings = json.loads(ctl("doctor", "-o", "json", exit_code=None).stdout)
        (finding,) = [one for one in findings if one["check"] == "draining"]
        assert (finding["what"], finding["why"], finding["level"]) == (f"the drain of {name} is stuck", said, "remark")

        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(ctl, "node", "drain", name, "--wait", "--wait-max", "60")
            cluster.add("n4")
            assert waiting.result().stdout.endswith(f"{name} is empty\n")
        assert warnings(ctl("node", "remove", name, "--yes")) == []


@pytest.mark.slow
def test_changes_that_cost_replicas():
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        wait_for_driver(cluster)
        name = next(one for one in ("n2", "n3") if one != cluster.leader(1))
        assert warnings(ctl("settings", "set", "replication_factor=5", "rebalance=false")) == []
        assert warnings(ctl("replicas", "remove", "2", name)) == [
            "no other node can take over, so shard 2 has 2 of 3 replicas until repaired"
        ]
        fewer = "will have 2 replicas instead of 3, and stop if one node fails"
        assert warnings(ctl("settings", "set", "replication_factor/default=2")) == [f"shard 2 {fewer}"]
        assert warnings(ctl("settings", "set", "replication_factor/default=default")) == []
        wait_for_driver(cluster)
        assert warnings(ctl("node", "remove", name, "--yes")) == [f"2 shards (1, 2) {fewer}"]


@pytest.fixture
def secured(monkeypatch):
    monkeypatch.setenv("KVCTL_TOKEN", ROOT)
    with ThreadedCluster(nodes=1, root_tokens=(ROOT,)) as cluster:
        yield Kvctl(endpoints_of(cluster))


@pytest.mark.medium
def test_revoking_a_credential_names_its_leases(secured, monkeypatch):
    for name in ("idle", "app"):
        token = secured("tokens", "create", name, "--grant", "default:write").stdout.strip()
    with monkeypatch.context() as patch:
        patch.setenv("KVCTL_TOKEN", token)
        secured("lease", "grant", "1m")
    assert warnings(secured("tokens", "revoke", "idle")) == []
    assert warnings(secured("tokens", "revoke", "app")) == [
        "app can no longer renew its 1 lease in keyspace default, whose keys and locks will expire"
    ]


@pytest.mark.medium
def test_a_token_that_ends_early_or_works_again(secured):
    secured("tokens", "create", "app", "--role", "monitor")
    assert warnings(secured("tokens", "rotate", "app", "--grace", "1h")) == []
    (said,) = warnings(secured("tokens", "rotate", "app", "--grace", "1h"))
    assert said.startswith("the token before the old one stops working now")
    assert warnings(secured("tokens", "update", "app", "--expires", "1s")) == []
    eventually(lambda: secured.json("tokens", "list")[0]["expired"])
    (said,) = warnings(secured("tokens", "update", "app", "--expires", "never"))
    assert said.startswith("app had expired, and works again")


@pytest.mark.medium
def test_a_wait_for_a_run_without_a_worker_warns_beside_json_too(secured):
    secured("workflows", "start", "order", "--id", "one")
    waited = secured("--timeout", "0.5", "workflows", "show", "one", "--wait", "-o", "json", exit_code=1)
    assert warnings(waited) == ["no worker serves 'order'; start one with kvstore worker MODULE"]


@pytest.mark.slow
def test_a_new_offset_moves_stored_deadlines(secured):
    assert warnings(secured("time", "correct", "--offset", "0")) == []
    (said,) = warnings(secured("time", "correct", "--offset", "1h"))
    assert said.endswith("will end 1h 0m earlier")


def test_cancelling_a_repair():
    for kind, count in (("repair", 1), ("regroup", 0)):
        with recording_server(OPERATOR | {"kind": kind}) as (url, _):
            assert len(warnings(Kvctl(url)("operators", "cancel", "7"))) == count


@pytest.mark.medium
def test_settings_that_restrict_a_keyspace(secured):
    (said,) = warnings(secured("keyspaces", "create", "k8s", "--kind", "etcd", "--replicas", "2"))
    assert "stops if either of its nodes fails" in said
    assert warnings(secured("keyspaces", "create", "shop")) == []
    for change, part in (
        ("shop --history 1h --quota 1GiB --rate-limit 1000", ""),
        ("shop --history 1m", "discards history beyond the new limit"),
        ("shop --history-size 1MiB", "discards history beyond the new limit"),
        ("shop --history 0", "past reads, rewinds and resumed watches will fail"),
        ("shop --history-size 1KiB", ""),
        ("shop --suspend", "leases will expire"),
        ("shop --suspend", ""),
        ("shop --resume", ""),
        ("k8s --max-txn-ops 512", ""),
        ("k8s --max-txn-ops 256", "refuses etcd requests"),
    ):
        said = warnings(secured("keyspaces", "set", *change.split()))
        assert [part in one for one in said] == [True] * bool(part), (change, said)


@pytest.mark.slow
def test_limits_that_are_reached_already(secured):
    secured("keyspaces", "set", "default", "--quota", "1GiB")  # so that the usage is measured soon

    def is_busy():
        secured("put", "k", "v" * 1_000)
        (row,) = secured.json("keyspaces")
        return row["used_bytes"] >= 1_000 and row["operations_per_second"] >= 3

    eventually(is_busy)
    quota, rate = warnings(secured("keyspaces", "set", "default", "--quota", "500", "--rate-limit", "1"))
    assert "which fills the quota" in quota
    assert "those beyond the new limit are refused" in rate


@pytest.mark.slow
def test_grants_go_with_a_keyspace_and_a_restore_revives_credentials(secured, tmp_path):
    backup = str(tmp_path / "backup")
    for name in ("shop", "unused"):
        secured("keyspaces", "create", name)
    secured("tokens", "create", "web", "--grant", "shop:read")
    secured("tokens", "create", "other", "--grant", "default:read")
    assert warnings(secured("keyspaces", "delete", "unused", "--yes")) == []
    secured("backup", backup)
    assert warnings(secured("keyspaces", "delete", "shop", "--yes")) == [
        "the grants of web on shop are deleted too, even if the keyspace is created again"
    ]
    said = warnings(secured("restore", backup, "--only", "shop"))
    assert said == ["--only leaves out the backup's grants on shop"]
    secured("keyspaces", "delete", "shop", "--yes")
    secured("tokens", "revoke", "web")
    assert warnings(secured("restore", backup)) == [
        "these credentials are valid as they were saved, even if revoked or rotated since: web"
    ]
