"""kvctl's cluster commands, against a real cluster."""

import json
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from kvstore.base.errors import Conflict
from kvstore.remote.failure import from_problem
from kvstore.server.api.http.problems import problem_of
from kvstore.testing import LocalCluster, ThreadedCluster
from tests.cli.clusters import recording_server
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes, wait_members
from tests.cli.sample_documents import member


def test_status(ctl: Kvctl) -> None:
    shown = ctl("status")
    assert [line.split()[:2] for line in shown.stdout.splitlines()[2:]] == [["n1", "up"], ["n2", "up"], ["n3", "up"]]
    assert shown.stderr == "3 nodes, 2 shards, healthy\n"
    reported = ctl.json("status")
    assert reported["healthy"] is True
    assert len(reported["cluster"]) == 32
    assert [node["name"] for node in reported["nodes"]] == ["n1", "n2", "n3"]
    assert all(node["up"] and node["status"]["name"] == node["name"] for node in reported["nodes"])
    assert [shard["id"] for shard in reported["shards"]] == [1, 2]
    assert all(shard["leader"] in ("n1", "n2", "n3") and shard["term"] > 0 for shard in reported["shards"])


def test_members(ctl: Kvctl) -> None:
    reported = ctl.json("members")
    assert [(row["name"], row["state"]) for row in reported] == [("n1", "alive"), ("n2", "alive"), ("n3", "alive")]
    assert {"address", "labels", "node_id", "version", "round_trip_ms", "heard_age_ms"} <= reported[0].keys()
    assert all(row["incarnation"] // 1_000_000 == 1 and row["state_age_ms"] >= 0 for row in reported)
    lines = ctl("members").stdout.splitlines()
    assert lines[0].split()[:6] == ["NODE", "STATE", "FOR", "ADDRESS", "RTT", "INCARNATION"]
    assert all(row["node_id"][:8] in line for row, line in zip(reported, lines[2:], strict=True))


def test_the_table_of_members() -> None:
    """Unknown values are shown as a dash. A member unknown to gossip shows only the fields of its stored record."""
    known = {
        "name": "n1", "node_id": "abcd" * 8, "address": "h:1", "state": "suspect", "incarnation": 2_000_001,
        "labels": {"zone": "a", "host": "x"}, "version": "0.1.0",
        "round_trip_ms": 0.254, "state_age_ms": 93_784_000, "heard_age_ms": 61_900,
    }  # fmt: skip
    times = dict.fromkeys(("incarnation", "round_trip_ms", "state_age_ms", "heard_age_ms"))
    unheard = {**known, "name": "n2", "state": "dead", "labels": {}, **times}
    with recording_server([known, unheard]) as (url, _):
        lines = [" ".join(line.split()) for line in Kvctl(url)("members").stdout.splitlines()]
    assert lines[2] == "n1 suspect 1d 2h h:1 0.25 ms 2000001 0.1.0 1m 1s ago abcdabcd host=x, zone=a"
    assert lines[3] == "n2 dead - h:1 - - 0.1.0 - abcdabcd -"


def test_shards_have_the_fields_that_others_rely_on(ctl: Kvctl) -> None:
    for reported in (ctl.json("shards"), ctl.json("-o", "json", "shards")):
        assert [row["id"] for row in reported] == [1, 2]
        default = reported[1]
        assert {"id", "keyspace", "start", "end", "epoch", "leader", "replicas"} <= default.keys()
        assert (default["keyspace"], default["start"], default["end"]) == ("default", "", "")
        assert sorted(replica["node"] for replica in default["replicas"]) == ["n1", "n2", "n3"]
        assert all(replica["role"] == "voter" for replica in default["replicas"])
    assert ctl("shards").stdout.splitlines()[2].startswith("1 (meta)")


def test_routes_have_the_fields_that_others_rely_on(ctl: Kvctl) -> None:
    reported = ctl.json("routes")
    assert isinstance(reported["version"], int)
    (default,) = reported["shards"]
    assert {"id", "start", "end", "epoch", "leader", "address"} <= default.keys()
    assert default["leader"] in ctl("routes").stdout


def test_operators(ctl: Kvctl) -> None:
    assert isinstance(ctl.json("operators"), list)
    ctl("operators")


def test_transfer_moves_the_leadership_and_nothing_is_lost(cluster: ThreadedCluster, ctl: Kvctl) -> None:
    ctl("put", "before", "1")
    leader = cluster.leader(2)
    other = next(name for name in ("n1", "n2", "n3") if name != leader)
    assert ctl("shards", "transfer", "2", other).stdout == f"{other} leads shard 2\n"
    assert cluster.leader(2) == other
    assert ctl("get", "before").stdout == "1"
    assert ctl.json("shards", "transfer", "2", leader)["leader"] == leader


def test_missing_objects_exit_with_not_found(ctl: Kvctl) -> None:
    for arguments in (
        ("shards", "transfer", "2", "n9"),
        ("replicas", "add", "2", "n9"),
        ("replicas", "remove", "2", "n9"),
        ("node", "remove", "n9"),
    ):
        assert ctl.error(*arguments, exit_code=3).startswith("kvctl: NOT_FOUND: ")


@pytest.mark.slow
def test_nodes_come_and_go_and_three_replicas_are_kept() -> None:
    """A removed node's replicas move to other nodes, and a manually removed replica is restored."""
    with three_nodes() as cluster:
        cluster.add("n4")
        wait_members(cluster, 4)
        ctl = Kvctl(endpoints_of(cluster))

        def settled(*, without: str = "") -> list[str]:
            on_loop(cluster, lambda running: running.until(lambda: has_three(running, without)))
            return sorted(replica["node"] for replica in ctl.json("shards")[1]["replicas"])

        def follower() -> str:
            """Return one of the initial nodes that leads no shard."""
            leaders = {cluster.leader(1), cluster.leader(2)}
            return next(name for name in ("n1", "n2", "n3") if name not in leaders)

        ctl("put", "a", "1")
        assert settled() == ["n1", "n2", "n3"]
        gone = follower()
        assert ctl("node", "remove", gone, "--yes").stdout == f"removed {gone}\n"
        left = [name for name in ("n1", "n2", "n3", "n4") if name != gone]
        assert settled(without=gone) == left
        cluster.kill(gone)
        assert [row["name"] for row in ctl.json("members")] == left
        assert ctl("get", "a").stdout == "1"
        assert ctl("replicas", "remove", "2", "n4").stdout == "shard 2 has no replica on n4 any more\n"
        assert settled(without=gone) == left
        assert ctl("replicas", "add", "2", "n4").stdout == "shard 2 has a replica on n4\n"  # already there: a no-op
        assert {row["state"] for row in ctl.json("operators")} >= {"done"}
        assert ctl("operators").stdout.splitlines()[0].split() == [
            "ID",
            "KIND",
            "SHARD",
            "STATE",
            "AGE",
            "TOOK",
            "STEPS",
            "REASON",
        ]


async def has_three(running: LocalCluster, without: str) -> bool:
    """Whether shard 2's leader reports three voters, none on `without`, and no operator is running."""
    leading = [node for name, node in running.nodes.items() if name != without and node.multiraft.leads(2)]
    if not leading:
        return False
    (shard,) = [row for row in leading[0].admin.shards() if row["id"] == 2]
    working = [row for row in await leading[0].admin.operators() if row["state"] == "running"]
    voters = [place["node"] for place in shard["replicas"] if place["role"] == "voter"]
    return len(voters) == len(shard["replicas"]) == 3 and without not in voters and not working


@pytest.mark.parametrize(
    ("arguments", "request_made"),
    [
        (("shards", "transfer", "7", "n2"), ("POST", "/v1/shards/7/transfer", b'{"node":"n2"}')),
        (("replicas", "add", "7", "n2"), ("POST", "/v1/shards/7/replicas", b'{"node":"n2"}')),
        (("replicas", "remove", "7", "a/b"), ("DELETE", "/v1/shards/7/replicas/a%2Fb", b"")),
    ],
)
def test_a_change_is_one_request(arguments: tuple[str, ...], request_made: tuple[str, str, bytes]) -> None:
    done = {"shard": 7, "leader": "n2", "added": "n2", "removed": "a/b"}
    with recording_server(done=done) as (url, asked):
        assert Kvctl(f"{url},http://127.0.0.1:1").json(*arguments) == done
        assert asked == [request_made]


@pytest.mark.parametrize(
    ("members", "query"),
    [
        ([{"name": "n 2", "node_id": "ab" * 16}, {"name": "n1", "node_id": "cd" * 16}], f"?node_id={'ab' * 16}"),
        ([{"name": "n 2", "node_id": "ab" * 16, "state": "left"}], ""),
        ([{"name": "n 2", "node_id": "ab" * 16}, {"name": "n 2", "node_id": "cd" * 16}], ""),  # ambiguous name
    ],
)
def test_the_node_that_has_the_name_now_is_removed(members: list[dict[str, str]], query: str) -> None:
    listed, done = [member(**fields) for fields in members], {"removed": "n 2", "node_id": "ab" * 16}
    with recording_server(listed, under="/v1/members", done=done) as (url, asked):
        assert Kvctl(url)("node", "remove", "n 2").stdout == "removed n 2\n"
    assert [one for one in asked if one[0] != "GET"] == [("DELETE", f"/v1/members/n%202{query}", b"")]


@contextmanager
def silent_server() -> Iterator[str]:
    """A server that accepts one connection and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        accepted: list[socket.socket] = []
        thread = threading.Thread(target=lambda: accepted.append(listener.accept()[0]))
        thread.start()
        try:
            yield "http://{}:{}".format(*listener.getsockname())
        finally:
            thread.join(10)
            for connection in accepted:
                connection.close()


def test_a_change_that_is_not_answered_is_unknown_and_not_sent_to_another_node(ctl: Kvctl) -> None:
    with silent_server() as silent:
        both = Kvctl(f"{silent},{ctl.endpoints}")
        line = both.error("--timeout", "0.3", "operators", "cancel", "9", exit_code=5)
    assert line.startswith(f"kvctl: TIMEOUT: no answer from {silent}")


def test_a_dead_endpoint_is_passed_over(ctl: Kvctl) -> None:
    both = Kvctl(f"http://127.0.0.1:1,{ctl.endpoints}")
    assert [row["name"] for row in both.json("members")] == ["n1", "n2", "n3"]
    assert both.error("node", "remove", "n9", "--yes", exit_code=3).startswith("kvctl: NOT_FOUND")


def test_something_else_answers_there() -> None:
    """kvctl reports an error instead of crashing when the endpoint is some other HTTP server."""

    class Other(threading.Thread):
        def __init__(self) -> None:
            super().__init__()
            self.listener = socket.create_server(("127.0.0.1", 0))
            self.start()

        def run(self) -> None:
            connection, _ = self.listener.accept()
            with connection:
                connection.recv(65_536)
                connection.sendall(b"HTTP/1.1 502 Bad\r\nContent-Length: 5\r\nConnection: close\r\n\r\n<html")

    other = Other()
    address: Any = other.listener.getsockname()
    with other.listener:
        line = Kvctl(f"http://127.0.0.1:{address[1]}").error("members", exit_code=1)
        other.join(10)
    assert line.startswith("kvctl: HTTP_502: ")


def test_split_at_a_key_and_in_the_middle() -> None:
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        for number in range(8):
            ctl("put", f"split-{number}", "v" * 50)
        answer = ctl.json("shards", "split", "--at", "split-4")
        assert (answer["shard"], answer["at"]) == (2, "split-4")
        child = answer["child"]
        assert ctl("shards", "split", "--at", "split-4").stdout == "shard 2 already ends at split-4\n"
        reported = ctl("shards", "split", str(child)).stdout
        found = re.fullmatch(rf"shard {child} ends at split-6 now; shard ([0-9]+) begins there\n", reported)
        assert found, reported
        last = int(found[1])  # an attempt interrupted by a leader change may have used up an id
        bounds = {row["id"]: (row["start"], row["end"]) for row in ctl.json("shards") if row["keyspace"] == "default"}
        assert bounds == {2: ("", "split-4"), child: ("split-4", "split-6"), last: ("split-6", "")}
        assert len(ctl.json("scan", "--prefix", "split-")["items"]) == 8
        assert "key group '{a}'" in ctl("shards", "split", "--at", "{a}b", exit_code=1).stderr
        assert "specify a SHARD" in ctl("shards", "split", exit_code=None).stderr


@pytest.mark.slow
def test_a_key_that_is_no_text_means_the_same_to_every_command() -> None:
    """Commands accept a binary key in the notation that `kvctl shards` prints, so a shard bound can be pasted."""
    key = "@base64:AP8="
    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        ctl("put", key, "v")
        assert ctl.json("explain", key)["exists"] is True
        child = ctl.json("shards", "split", "--at", key)["child"]
        assert ctl("shards", "split", "--at", key).stdout == f"shard 2 already ends at {key}\n"
        bounds = {row["id"]: (row["start_base64"], row["end_base64"]) for row in ctl.json("shards")}
        assert (bounds[2], bounds[child]) == (("", "AP8="), ("AP8=", ""))
        assert [ctl(command).stdout.count(key) for command in ("shards", "routes")] == [2, 2]
        reported = ctl("explain", key).stdout.splitlines()
        assert reported[0] == f"{key} exists"
        assert reported[1].startswith(f"  shard     {child} of ")
        assert reported[2] == f"  keys      {key} to last key"
        assert ctl("explain", "@base64:AA==").stdout.splitlines()[0] == "@base64:AA== does not exist"
        assert ctl("explain", "\udcff").stdout.startswith("@base64:/w== does not exist\n"), "a byte that a shell passed"
        assert ctl("shards", "merge", "--at", key).stdout == f"merged shard {child} into shard 2\n"


def test_a_shard_of_any_keyspace_is_merged_by_its_id():
    with ThreadedCluster(1) as cluster:
        ctl = Kvctl(cluster.endpoints[0])
        ctl("keyspaces", "create", "other")
        ctl("put", "z", "v", "--keyspace", "other")
        (left,) = (row["id"] for row in ctl.json("routes")["shards"] if row["keyspace"] == "other")
        right = ctl.json("shards", "split", "--at", "m", "--keyspace", "other")["child"]
        ctl("get", "z", "--keyspace", "other")
        assert ctl("shards", "merge", str(left)).stdout == f"merged shard {right} into shard {left}\n"


def test_an_administrative_conflict_has_no_hint_about_a_key():
    problem = json.loads(problem_of(Conflict("shard 2 is already being merged")).body)
    failed = from_problem(412, problem, reading=False)
    assert (failed.line(), failed.exit_code) == ("kvctl: CONFLICT: shard 2 is already being merged", 4)
