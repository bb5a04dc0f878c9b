"""kvctl's placement commands, against a real cluster and against canned responses."""

import asyncio
from typing import Any

from tests.cli.clusters import recording_server
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes, wait_members
from tests.cli.sample_documents import drain
from tests.server.api.fake_admin import SHARD


def test_settings_are_shown_changed_and_reset(ctl: Kvctl) -> None:
    rows = {row["name"]: row for row in ctl.json("settings", "get")}
    assert list(rows) == [row["name"] for row in ctl.json("settings")]
    assert rows["dead_after_seconds"] == {
        "name": "dead_after_seconds",
        "value": 300.0,
        "default": 300.0,
        "changed": False,
    }
    shown = ctl("settings", "set", "dead_after_seconds=60", "rebalance=false", "replication_factor/default=3").stdout
    assert [line.split() for line in shown.splitlines()[2:]] == [
        ["dead_after_seconds", "60", "300", "yes"],
        ["rebalance", "false", "true", "yes"],
        ["replication_factor/default", "3", "3", "yes"],
    ]
    assert ctl("settings", "get", "dead_after_seconds").stdout == "60\n"
    assert ctl.json("settings", "get", "rebalance")["value"] is False
    ctl("settings", "set", "dead_after_seconds=default", "rebalance=default", "replication_factor/default=default")
    assert not any(row["changed"] for row in ctl.json("settings", "get"))


def test_settings_that_are_not_possible(ctl: Kvctl) -> None:
    assert "replication_factor" in ctl.error("settings", "set", "replication_factor=0", exit_code=1)
    assert "there is no setting" in ctl.error("settings", "set", "nonsense=1", exit_code=1)
    assert "there is no keyspace" in ctl.error("settings", "set", "replication_factor/nowhere=1", exit_code=1)
    assert ctl.error("settings", "get", "nonsense", exit_code=3).startswith("kvctl: NOT_FOUND: ")
    for wrong in ("dead_after_seconds", "dead_after_seconds=soon", "=1"):
        assert "Error: " in ctl("settings", "set", wrong, exit_code=2).stderr
    assert not any(row["changed"] for row in ctl.json("settings", "get"))


def test_a_node_is_drained_and_takes_part_again() -> None:
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        driver = cluster.leader(1)  # not drained: a new driver would first wait for all nodes' reports
        name = next(one for one in ("n1", "n2", "n3") if one != driver)
        assert ctl("node", "drain", name).stdout.startswith(f"{name} is being drained; ")
        assert ctl("node", "undrain", name).stdout == f"{name} accepts replicas again\n"
        cluster.add("n4")
        wait_members(cluster, 4)
        done = ctl("node", "drain", name, "--wait")
        assert done.stdout == f"{name} is empty\n"
        assert done.stderr  # progress messages
        assert all(name not in str(row["replicas"]) for row in ctl.json("shards"))
        assert ctl.json("node", "drain", name, "--wait")["done"] is True
        shown = ctl("operators").stdout
        assert f"{name} is being drained" in shown
        assert f"swap n4 for {name}" in shown
        assert ctl.json("node", "undrain", name) == {"draining": None, "node": name}


def test_the_wait_for_a_blocked_drain_is_bounded() -> None:
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        driver = cluster.leader(1)
        name = next(one for one in ("n1", "n2", "n3") if one != driver)
        line = ctl("node", "drain", name, "--wait", "--wait-max", "3", exit_code=1).stderr.splitlines()[-1]
        assert line.startswith("kvctl: TIMEOUT: after 3 s the node is not empty: ")
        assert "every node has a replica already" in line
        assert ctl.json("node", "undrain", name) == {"draining": None, "node": name}


def test_invalid_arguments_and_missing_objects_are_refused(ctl: Kvctl) -> None:
    assert "--wait-max requires --wait" in ctl("node", "drain", "n1", "--wait-max", "1", exit_code=2).stderr
    assert ctl.error("node", "drain", "n9", exit_code=3).startswith("kvctl: NOT_FOUND: ")
    assert ctl.error("node", "undrain", "n9", exit_code=3).startswith("kvctl: NOT_FOUND: ")
    assert ctl.error("operators", "cancel", "1", exit_code=3).startswith("kvctl: NOT_FOUND: ")


def test_the_table_of_operators() -> None:
    row: dict[str, Any] = {
        "id": 3_000_001, "kind": "repair", "shard": 7, "reason": "n3 is down for too long", "state": "running",
        "error": "no quorum", "age_seconds": 63.0, "seconds": 63.0, "history": [],
        "steps": [
            {"kind": "add learner", "node": "n4", "done": True},
            {"kind": "swap", "node": "n4", "other": "n3", "done": False},
        ],
    }  # fmt: skip
    with recording_server([row], under="/v1/operators") as (url, _):
        lines = [" ".join(line.split()) for line in Kvctl(url)("operators").stdout.splitlines()]
    assert lines[2] == (
        "3000001 repair 7 running 1m 3s 1m 3s add learner n4 (done) > swap n4 for n3 n3 is down for too long: no quorum"
    )
    with recording_server(row) as (url, asked):
        assert Kvctl(url)("operators", "cancel", "3000001").stdout == "cancelled operator 3000001\n"
    assert asked == [("DELETE", "/v1/operators/3000001", b"")]


def test_what_blocks_a_drain_is_reported() -> None:
    progress = {
        "node": "n2", "draining": True, "ready": True, "done": True, "leaders": 0, "replicas": 3, "bytes": 1_536,
        "moving": 1, "blocked": [{"shard": 7, "reason": "no node can take its replica: n4: it is down"}],
        "seconds_left": 61.0, "unheard": [],
    }  # fmt: skip
    from kvstore.cli.admin.placement import _progress_text

    assert _progress_text(progress) == (
        "0 leaderships and 3 replicas (1.5 KiB) left, 1 moving, about 1m 1s excluding blocked shards\n"
        "  shard 7: no node can take its replica: n4: it is down"
    )
    assert _progress_text({**progress, "blocked": []}).endswith("1 moving, about 1m 1s")
    assert "waiting for node reports" in _progress_text({**progress, "ready": False})


def test_shards_are_scattered() -> None:
    """kvctl lists the moves that began. A second request lists the same moves, or reports that none are left."""
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        ctl("settings", "set", "rebalance=false")
        cluster.add("n4")
        wait_members(cluster, 4)
        for key in ("f", "m", "t"):
            ctl("shards", "split", "--at", key)
        assert not any("n4" in str(row["replicas"]) for row in ctl.json("shards"))
        reported = ctl("shards", "scatter").stdout.splitlines()
        assert reported[-1].startswith("4 shards: ")
        assert all(line.startswith("operator ") for line in reported[:-1])

        async def parted() -> bool:
            rows = [row for row in await asyncio.to_thread(ctl.json, "shards") if row["keyspace"] == "default"]
            held = [place["node"] for row in rows for place in row["replicas"]]
            return len(held) == 12 and all(held.count(name) == 3 for name in ("n1", "n2", "n3", "n4"))

        on_loop(cluster, lambda running: running.until(parted))
        assert {row["kind"] for row in ctl.json("operators")} >= {"scatter"}
        assert ctl.json("shards", "scatter", "2")["shards"] == [2]
        assert ctl.error("shards", "scatter", "99", exit_code=3).startswith("kvctl: NOT_FOUND: ")
        assert ctl.error("--keyspace", "nowhere", "shards", "scatter", exit_code=3).startswith("kvctl: NOT_FOUND: ")


def test_a_key_group_that_is_too_large_is_named() -> None:
    row = {
        "id": 7, "keyspace": "default", "leader": "n1", "approximate_bytes": 70 << 20, "indivisible": True,
        "large_group": {"name": "{a}", "name_base64": "e2F9", "bytes": 70 << 20},
    }  # fmt: skip
    with recording_server([SHARD | {"id": 1}, SHARD | row], under="/v1/shards") as (url, _):
        shown = Kvctl(url)("shards")
    assert "70.0 MiB (one group)" in shown.stdout
    assert shown.stderr == "shard 7 holds the key group {a}, 70.0 MiB, which can't be split\n"


def test_keyspaces_are_created_and_listed() -> None:
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        assert ctl("keyspaces", "create", "orders", "--replicas", "2").stdout == "keyspace orders created\n"
        assert ctl("keyspaces", "create", "orders").stdout == "keyspace orders already exists\n"
        assert ctl.error("keyspaces", "create", "orders", "--replicas", "3", exit_code=4).startswith(
            "kvctl: CONFLICT: "
        )
        assert ctl.json("keyspaces", "create", "default")["number"] == 1
        lines = [line.split()[:3] for line in ctl("keyspaces").stdout.splitlines()[2:]]
        assert lines == [["default", "1", "3"], ["orders", "2", "2"]]
        ctl("--keyspace", "orders", "put", "k", "v")
        assert ctl("--keyspace", "orders", "get", "k").stdout == "v"
        assert ctl.error("get", "k", exit_code=3)
        ctl("settings", "set", "rebalance=false")  # a replica that moves counts twice
        assert ctl("--keyspace", "orders", "shards", "split", "--at", "m").stdout
        rows = [row for row in ctl.json("shards") if row["keyspace"] == "orders"]
        assert [len(row["replicas"]) for row in rows] == [2, 2]
        ctl("settings", "set", "replication_factor/orders=default")
        assert ctl.error("keyspaces", "create", "x/y", exit_code=1).startswith("kvctl: INVALID: ")
        assert ctl("keyspaces", "delete", "orders", "--yes").stdout == "keyspace orders deleted\n"
        assert [row["name"] for row in ctl.json("keyspaces")] == ["default"]


def test_can_stop_fails_unless_the_driver_says_yes() -> None:
    progress = drain(nodes=["n2", "n2.2"], needed_by=[], can_stop=False)
    for answer, says in (
        (progress | {"needed_by": [1, 7]}, "shard 1, 7 would have no majority"),
        (progress | {"unheard": ["n3"]}, "no report from n3"),
        (progress | {"ready": False}, "has just started"),
    ):
        with recording_server(answer, under="/v1/hosts") as (url, _):
            assert says in Kvctl(url).error("node", "can-stop", "--host", "n2", exit_code=1)
    with recording_server(progress | {"can_stop": True}, under="/v1/hosts") as (url, _):
        assert Kvctl(url)("node", "can-stop", "--host", "n2").stdout.startswith("n2, n2.2 can stop")
