"""doctor, top, status and check claim only what they have checked, and blame only what is at fault."""

import asyncio
from collections import Counter

import msgspec
import pytest

from kvstore.base.damage import NO_SHARD
from kvstore.base.verdict import judge
from kvstore.cli.diagnosis import check
from kvstore.cli.diagnosis import evidence as gathering
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.cli.diagnosis.evidence import BAD, REMARK, WARNING, Skipped
from kvstore.runs.backlog import Backlog
from kvstore.server.admin.members.replacement import ReplacementAdmin
from kvstore.server.admin.monitoring.status import NodeStatus
from kvstore.server.meta.replacement import ReplacementAnswer
from kvstore.server.placement.coordinator import Coordinator
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.cli.clusters import settled
from tests.cli.conftest import Kvctl, endpoints_of, on_loop, three_nodes
from tests.cli.doctor import checks, damage, evidence, meta_on, observe, row, shown
from tests.cli.sample_documents import disk, replica, status
from tests.node.members import QUICK, lose, replicated
from tests.server.api.sample_cluster import SampleCluster


def said(found, name):
    return [one.what for one in diagnose(found) if one.check == name]


def with_meta(*voters, nodes=5, down=()):
    """The only other shard is on nodes that are up."""
    cluster = SampleCluster(nodes=nodes, shards=1)
    cluster.routes = [cluster._placed(cluster.routes[0], ["n1", "n2", "n3"], "n1")]
    for name in down:
        cluster.kill(name)
    found = evidence(cluster)
    found.meta = meta_on(*voters)
    return found


def test_the_meta_group_is_counted():
    assert checks(with_meta("n1", "n2", "n3", nodes=4)) == []
    assert said(with_meta("n1", "n2", "n3"), "under_replicated") == ["shard 1 has too few live replicas"]
    found = with_meta("n1", "n2", "n4", nodes=4, down=["n4"])
    assert checks(found) == [("node_down", BAD), ("under_replicated", WARNING)]
    assert diagnose(found)[0].why.startswith("it holds 1 replica;")
    found = with_meta("n1", "n4", "n5", down=["n4", "n5"])
    assert said(found, "no_quorum") == ["shard 1 can't be read or written: no quorum"]
    found = with_meta("n4", "n1", "n2", nodes=4, down=["n4"])
    found.observed.verdict["reasons"].append({"kind": "no_leader", "text": "", "nodes": [], "shards": [1]})
    assert said(found, "no_leader") == ["shard 1 has no leader, though a majority is up"]


def test_a_meta_voter_that_is_down_counts_beside_a_damaged_one():
    found = with_meta("n1", "n2", "n4", nodes=4, down=["n4"])
    found.statuses = {"n2": status(disk=disk(damage("waiting", 1)))}
    assert said(found, "damaged_quorum") == ["shard 1 can't be read or written: damaged on n2, and down on n4"]


def test_a_check_with_partial_input_is_skipped():
    def skipped(**changes):
        found = with_meta("n1", "n2", "n3", nodes=3)
        found.statuses, found.led = {"n1": {}}, {1: found.meta, 2: {}}
        for name, value in changes.items():
            setattr(found, name, value)
        gathering._note_unread(found)
        return [(one.checks[0], one.accepted) for one in found.skipped]

    whole = Backlog(Counter(), True, Counter(), Counter(), [], frozenset(), True)
    assert skipped(backlogs={"default": whole}) == []
    assert skipped(meta=None) == [("no_quorum", False)]
    assert skipped(led={}) == [("lagging", False)]
    assert skipped(backlogs={"default": whole._replace(all_paused=False)}) == [("runs_paused", False)]
    assert skipped(backlogs={"default": whole._replace(all_queues=False)}) == [("runs_unserved", False)]


def test_keys_without_a_route_are_not_called_available():
    cluster = SampleCluster(shards=3)
    del cluster.routes[1]
    statuses = [cluster.status(name) | {"incomplete_keyspaces": ["default"]} for name in cluster.names]
    lines = shown(observe(cluster, verdict=judge(statuses)))
    assert lines[0].endswith(" unavailable")
    assert "not checked: no_quorum" in lines[2]


def test_no_tenant_is_blamed_for_work_that_the_cluster_cannot_do():
    found = evidence(keyspaces=[row("default", 50, 40)])
    assert "the heaviest keyspace is default" in said(found, "overloaded")[0]
    found.observed.nodes["n2"].row["disk_slow"] = True
    assert said(found, "overloaded") == ["work is being shed while the disk of n2 is stalled"]
    assert not any("--rate-limit" in step for one in diagnose(found) for step in one.next)
    cluster = SampleCluster(nodes=3, shards=1)
    cluster.kill(cluster.routes[0].leader, heal=False)
    found = evidence(cluster, keyspaces=[row("default", 50, 40)])
    assert said(found, "overloaded") == ["work is being shed while there is no leader of shard 2"]
    found = evidence(keyspaces=[row("default", 0, 40)])
    assert said(found, "overloaded") == ["work is being shed while none is being served"]


def test_a_replaced_member_does_not_stand_for_its_successor():
    found = with_meta("n1", "n2", "n3", nodes=3)
    beat = found.observed.beat
    *others, successor = beat["nodes"]
    successor = {**successor, "disk": disk(damage("rebuilding", NO_SHARD))}
    found.observed.take_beat({**beat, "nodes": [*others, successor, {**successor, "state": "dead"}]})
    found.statuses = {"n3": status(replica(1))}
    assert said(found, "node_down") == []
    assert said(found, "under_replicated") == ["shard 2 has too few live replicas"]


@pytest.mark.slow
async def test_a_node_that_waits_for_its_replacement_is_not_down(monkeypatch):
    asked = []

    async def not_yet(*_):
        asked.append(True)
        return ReplacementAnswer(obstacle="the test says so")

    async with LocalCluster(nodes=3, **QUICK) as cluster:
        await replicated(cluster)
        ctl = Kvctl(cluster.address("n1"))
        await lose(cluster, "n3")
        with monkeypatch.context() as patch:
            patch.setattr(ReplacementAdmin, "_judge", not_yet)
            starting = asyncio.create_task(cluster.start("n3"))
            await until(lambda: asked)
            found = msgspec.json.decode((await asyncio.to_thread(ctl, "doctor", "-o", "json", exit_code=1)).stdout)
            commands = (["status"], ["members"], ["top", "--once"])
            tables = [(await asyncio.to_thread(ctl, *command)).stdout for command in commands]
        await starting
    assert [one["check"] for one in found if one["check"] in ("node_down", "node_replacing")] == ["node_replacing"]
    for table in tables:
        assert ["n3", "replacing"] in [line.lstrip("■ ").split()[:2] for line in table.splitlines()], table


@pytest.mark.slow
@pytest.mark.parametrize("registered", [True, False], ids=["registered", "before any record"])
async def test_a_node_that_is_cut_off_misleads_neither_doctor_nor_status(monkeypatch, registered):
    if not registered:
        monkeypatch.setattr(Coordinator, "_register", lambda _: asyncio.sleep(0))
    async with LocalCluster(nodes=3, **QUICK) as cluster:
        await replicated(cluster)
        await cluster.partition(["n1"], ["n2", "n3"])
        await until(lambda: all(one.member.is_gone for one in others(cluster.nodes["n1"])))
        ctl = Kvctl(",".join(map(cluster.address, ("n1", "n2", "n3"))))
        output = (await asyncio.to_thread(ctl, "doctor", exit_code=1)).stdout
        await until(lambda: cluster.nodes["n1"].admin.status()["isolated"])
        status = (await asyncio.to_thread(ctl, "status")).output
        alone = (await asyncio.to_thread(Kvctl(cluster.address("n1")), "doctor", exit_code=1)).stdout
    assert f"it is http://{cluster.address('n1')} that is cut off" in alone
    assert "0 of 0" not in alone
    assert "hearing none of their peers: n1\n" in status
    assert " healthy" not in status  # its own record may already say "unhealthy"
    assert output.startswith("2 of 3 nodes alive")
    assert "no quorum" not in output


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda status: [one.update(following=False) for one in status["shards"]], "n1 does not follow in 2 shards"),
        (lambda status: status["memory"].update(budget_bytes=1, used_bytes=2), "beyond the memory budget: n1"),
    ],
    ids=["lag", "memory"],
)
async def test_status_does_not_call_a_lagging_or_swollen_node_healthy(monkeypatch, change, said):
    async with LocalCluster(nodes=2, **QUICK) as cluster:
        await replicated(cluster)
        describe = NodeStatus.status

        def changed(self):
            if (status := describe(self))["name"] == "n1":
                change(status)
            return status

        monkeypatch.setattr(NodeStatus, "status", changed)
        output = (await asyncio.to_thread(Kvctl(cluster.address("n1")), "status")).output
    assert said in output
    assert " healthy" not in output


@pytest.mark.medium
async def test_top_passes_over_a_node_at_its_connection_limit():
    async with LocalCluster(nodes=2, **QUICK) as cluster:
        slots = cluster.nodes["n1"].http.runners[-1].slots
        slots.budget = slots.budget._replace(clients=0)
        ctl = Kvctl(f"{cluster.address('n1')},{cluster.address('n2')}")
        assert "n2" in (await asyncio.to_thread(ctl, "top", "--once")).stdout


def others(node):
    return [one for one in node.admin._gossip.members() if one.member.name != node.config.name]


@pytest.mark.medium
async def test_members_and_top_show_the_reasons_of_a_node_that_is_no_peer(monkeypatch):
    async with LocalCluster(nodes=2, labels={"host": "rack7"}, **QUICK) as cluster:
        ctl, sick = Kvctl(cluster.address("n1")), cluster.nodes["n2"].multiraft
        monkeypatch.setattr(sick.health, "_send", lambda *_: None)
        monkeypatch.setattr(sick.health, "_wrong_clock", lambda: "its clock is 9.0 s behind the majority's")
        await until(lambda: sick.environment.health.record.reasons)
        cluster.nodes["n1"].multiraft.environment.health.peers.clear()
        members = (await asyncio.to_thread(ctl, "members")).output
        listed = msgspec.json.decode((await asyncio.to_thread(ctl, "members", "-o", "json")).stdout)
        top = (await asyncio.to_thread(ctl, "top", "--once")).stdout
    assert [one["ailments"] for one in listed] == [[], ["clock"]]
    assert "alive, clock" in members
    for text in (members, top):
        assert "n2 on host rack7 is unhealthy: its clock is 9.0 s behind the majority's" in text


def test_doctor_is_not_content_with_a_verdict_that_no_check_explains(monkeypatch):
    cluster = SampleCluster(nodes=3, shards=3)
    cluster.behind.add("n2")

    async def gather(_):
        return evidence(cluster)

    monkeypatch.setattr("kvstore.cli.diagnosis.doctor.gather", gather)
    assert checks(evidence(cluster)) == []
    text = Kvctl("http://127.0.0.1:1")("doctor", "--allow-skipped", exit_code=1).stdout
    assert f"3 nodes, 4 shards, degraded\n  {cluster.verdict()['reasons'][0]['text']}\n" in text


def test_a_skipped_check_fails_the_command_unless_it_is_allowed(monkeypatch):
    async def gather(_):
        found = evidence()
        found.skipped.append(Skipped(("credential",), "GET /v1/tokens failed"))
        return found

    monkeypatch.setattr("kvstore.cli.diagnosis.doctor.gather", gather)
    ctl = Kvctl("http://127.0.0.1:1")
    assert "no problems" not in ctl("doctor", exit_code=1).stdout + ctl("doctor", "--allow-skipped").stdout
    assert [one["level"] for one in ctl.json("doctor", "--allow-skipped")] == [REMARK]


@pytest.mark.slow
def test_check_covers_new_shards_and_reports_unknown_ones(monkeypatch):
    check_one = check._check

    async def split_afterwards(rest, shard, **options):
        report = await check_one(rest, shard, **options)
        if shard == 2:
            await asyncio.to_thread(on_loop, cluster, lambda local: local.nodes["n1"].admin.split(2, b"m"))

            async def routed():
                return len((await rest.get("/v1/routes", object))["shards"]) == 2

            await until(routed)
        return report

    with three_nodes() as cluster:
        ctl = Kvctl(endpoints_of(cluster))
        on_loop(cluster, settled)
        monkeypatch.setattr(check, "_check", split_afterwards)
        monkeypatch.setattr(NodeStatus, "_incomplete_keyspaces", lambda _: ["lost"])
        reports = msgspec.json.decode(ctl("check", "-o", "json", exit_code=1).stdout)
    assert len({one["shard"] for one in reports[:-1]}) == 3
    assert (reports[-1]["shard"], reports[-1]["status"]) == (None, "incomplete")
