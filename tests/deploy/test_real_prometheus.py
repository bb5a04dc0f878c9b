"""Scrapes a real cluster with a real Prometheus: dashboard queries return data, and each alert fires and resolves.

Uses three nodes under load, Debian's Prometheus, and the rules in deploy/ with shortened durations. Each fault is
injected, observed as an alert, healed and observed to resolve. Faults that cannot be produced within one process are
simulated by replacing the node's source of free disk space, its clock or its log commit.
"""

import asyncio
import contextlib
import json
import re
import time
import urllib.request
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

import kvstore.node
from kvstore.base.clock import SystemClock
from kvstore.base.damage import NO_SHARD, STATE_FILE, Repair
from kvstore.base.errors import KVError
from kvstore.base.shards import keyspace_prefix
from kvstore.base.site import Following, SiteChange
from kvstore.client import Client
from kvstore.node.gauges import add_tls_gauge
from kvstore.node.supervisor.host_link import RESTARTS
from kvstore.operations import Found
from kvstore.server.meta.archives import AGE_LIMIT_SECONDS_MIN, ArchiveReport, CutAge
from kvstore.server.placement import large_groups
from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.server.transport.tls import NodeTls
from kvstore.storage.disk_watch import DiskWatch
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.deploy.files import ALERT_NAMES, ALERTS, DASHBOARDS, DEPLOY, promtool
from tests.deploy.prometheus import Prometheus, prometheus_missing

WINDOW = "8s"
"""Replaces the rules' range windows, which are minutes long. Covers 16 scrapes."""
WRITERS = 8

if missing := prometheus_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]
module_fixture = pytest_asyncio.fixture(scope="module", loop_scope="module")


def quick(rules: str) -> str:
    rules = re.sub(r"for: \w+", "for: 1s", rules).replace("> 1000\n", "> 100\n")
    return re.sub(r"\[\d+[mh]\]", f"[{WINDOW}]", rules)


class Dials:
    """Simulated disk space, set by the test and reported to the nodes."""

    def __init__(self) -> None:
        self.free: dict[str, float] = {}  # node -> fraction of its disk that is free

    def space(self, path: Path) -> tuple[int, int]:
        total = 50 << 30
        return int(total * self.free.get(path.name, 0.5)), total


@pytest.fixture(scope="module")
def dials() -> Iterator[Dials]:
    dials = Dials()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kvstore.node.node, "disk_space", dials.space)
        patch.setitem(DiskWatch.__init__.__kwdefaults__, "space", dials.space)
        yield dials


restarts = {"n1,hung": 0}
"""What a host's supervisor would report to its nodes."""


@module_fixture
async def cluster(dials: Dials) -> AsyncIterator[LocalCluster]:
    settings = {"election_ms": 600, "gossip_ms": 200, "flush_interval_ms": 500, "slow_request_ms": 100}
    async with LocalCluster(nodes=3, **settings) as one, one.client(timeout=2) as client:
        await report_cut(one, "/daily", 0, interval=86_400)  # gives the archive's queries samples
        one.nodes["n1"].metrics.add_gauge(RESTARTS, lambda: restarts)
        writers = [asyncio.create_task(write(client, number)) for number in range(WRITERS)]
        yield one
        for writer in writers:
            writer.cancel()
        ended = await asyncio.gather(*writers, return_exceptions=True)
        assert all(isinstance(how, asyncio.CancelledError) for how in ended), ended


async def write(client: Client, writer: int) -> None:
    """Write and read until cancelled, ignoring the errors that faults cause."""
    number = 0
    while True:
        number += 1
        with contextlib.suppress(KVError):
            await client.put(f"{writer}/{number % 100}".encode(), b"v" * 200)
            await client.get(f"{writer}/{number % 100}".encode())
        await asyncio.sleep(0.04)  # a saturated event loop would make scrapes time out


@module_fixture
async def prometheus(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Prometheus]:
    folder = tmp_path_factory.mktemp("prometheus")
    targets = {name: cluster.address(name) for name in cluster.nodes}
    async with Prometheus(folder, targets, quick(ALERTS)) as one:
        yield one


seen: set[str] = set()


@contextmanager
def expect(*alerts: str) -> Iterator[None]:
    """Record the alerts as fired. The last test checks that every rule has fired."""
    yield
    seen.update(alerts)


# -- healthy -----------------------------------------------------------------------------------------------------------


async def test_every_query_of_the_dashboards_has_an_answer(cluster: LocalCluster, prometheus: Prometheus) -> None:
    queries = []
    for dashboard in DASHBOARDS:
        page: dict[str, Any] = json.loads(dashboard.read_text())
        queries += [one["expr"] for panel in page["panels"] for one in panel.get("targets", [])]
        for annotation in page["annotations"]["list"]:
            await prometheus.query(annotation["expr"])  # may return no samples, but must be valid PromQL
    assert len(queries) > 60
    for query in queries:
        asked = query.replace("$__rate_interval", "4s").replace("$instance", ".+")
        assert "$" not in asked
        if re.search(
            "kvstore_(worker|etcd|host|output|standby)_", asked
        ):  # none runs here; test_files.py checks these names
            await prometheus.query(asked)
        else:
            await prometheus.wait_samples(asked.removesuffix(" > 0"))  # counts of faults are all 0 here


async def test_promtool_finds_nothing_in_a_real_scrape(cluster: LocalCluster) -> None:
    def scrape(endpoint: str) -> bytes:
        with urllib.request.urlopen(f"{endpoint}/metrics", timeout=10) as answer:
            found: bytes = answer.read()
            return found

    for endpoint in cluster.endpoints:
        assert promtool("check", "metrics", given=await asyncio.to_thread(scrape, endpoint)) == ""


async def test_the_configuration_calls_nodes_by_their_names(tmp_path: Path) -> None:
    """Nodes of the five-node profile, whose names do not resolve here, must not appear as targets that are down."""
    async with Prometheus(tmp_path, {}, config=DEPLOY / "prometheus" / "prometheus.yml") as one:

        async def found() -> bool:
            return await one.instances() == {"n1", "n2", "n3"}

        await until(found, seconds=20)


async def test_nothing_fires_while_all_is_well(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """Also checks that the series which each rule compares exist."""
    await prometheus.wait_quiet(*ALERT_NAMES)
    rules = re.findall(r"expr: (?:>-\n)?((?:.*?\n)+?) +for:", quick(ALERTS))
    assert len(rules) == len(ALERT_NAMES)
    for rule in rules:
        if re.search("kvstore_(site|standby)_", rule):
            continue  # an active cluster has none of their series
        compared = re.sub(r" (>|<|==) [\d.]+\s*$", "", " ".join(rule.split()))
        compared = compared.partition(" and on (job) (")[0]  # that condition holds only while work is shed
        compared = compared.replace(" < ignoring", " > ignoring")  # the free space is above its mark
        await prometheus.wait_samples(compared.replace(" > (", " < ("))  # an age is below its limit


# -- faults ------------------------------------------------------------------------------------------------------------


async def test_a_clock_is_off(cluster: LocalCluster, prometheus: Prometheus) -> None:
    with pytest.MonkeyPatch.context() as patch, expect("KvstoreClockOff", "KvstoreNodeUnhealthy"):
        patch.setattr(cluster.nodes["n2"].clock, "wall_ms", lambda: SystemClock().wall_ms() + 3_000)
        await prometheus.wait_firing("KvstoreClockOff", "n2")
        await prometheus.wait_firing("KvstoreNodeUnhealthy", "n2")
    await prometheus.wait_quiet("KvstoreClockOff", "KvstoreNodeUnhealthy")


async def test_the_supervisor_restarts_a_node(prometheus: Prometheus) -> None:
    with expect("KvstoreNodeRestarted"):
        restarts["n1,hung"] += 1
        await prometheus.wait_firing("KvstoreNodeRestarted")
    await prometheus.wait_quiet("KvstoreNodeRestarted")


async def test_all_clocks_are_set_back(cluster: LocalCluster, prometheus: Prometheus) -> None:
    with pytest.MonkeyPatch.context() as patch, expect("KvstoreTimeOff"):
        for node in cluster.nodes.values():
            patch.setattr(node.clock, "wall_ms", lambda: SystemClock().wall_ms() - 20_000)
        await prometheus.wait_firing("KvstoreTimeOff")
    await prometheus.wait_quiet("KvstoreTimeOff", "KvstoreClockOff")


async def test_a_certificate_nears_expiry(cluster: LocalCluster, prometheus: Prometheus, tmp_path: Path) -> None:
    ca = make_ca()
    cert, key = make_node(ca, "n2", ["127.0.0.1"], days=3).write(tmp_path, "n2")
    node, tls = cluster.nodes["n2"], NodeTls(cert, key, ca.write(tmp_path, "ca")[0], host="127.0.0.1")
    with pytest.MonkeyPatch.context() as patch, expect("KvstoreCertificateExpiring"):
        patch.setitem(node.metrics._sources, "kvstore_tls_expiry_seconds", [])
        add_tls_gauge(node.metrics, tls, node.clock)
        await prometheus.wait_firing("KvstoreCertificateExpiring", "n2")
    await prometheus.wait_quiet("KvstoreCertificateExpiring")


async def report_cut(cluster: LocalCluster, location: str, age: float, interval: float = 30) -> None:
    await cluster.nodes["n1"].admin.archives.report(ArchiveReport(location, interval, [CutAge(1, age)]))


async def test_an_archive_falls_behind(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """The stalled archive's last report is just within the limit. An up-to-date archive must not mask it."""
    with expect("KvstoreArchiveBehind"):
        await report_cut(cluster, "/stalled", AGE_LIMIT_SECONDS_MIN - 1)
        await prometheus.wait_firing("KvstoreArchiveBehind")
    await report_cut(cluster, "/stalled", 0)
    await prometheus.wait_quiet("KvstoreArchiveBehind")
    await cluster.nodes["n2"].admin.archives.forget("/stalled")


async def test_a_site_is_fenced_and_falls_behind_as_a_standby(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """Only the records change, so the shards need no promotion afterwards."""
    sites = cluster.nodes["n1"].admin.sites

    async def change(**fields: Any) -> None:
        await sites.change(SiteChange(turn=(await sites.describe())["turn"] + 1, id="test", **fields))

    with expect("KvstoreSiteClosed", "KvstoreStandbyBehind"):
        await change(role="fenced")
        await prometheus.wait_firing("KvstoreSiteClosed")
        await change(role="demoted")
        await change(role="standby", following=Following(applier="", location="/a", current_ms={"default": 0}))
        await prometheus.wait_firing("KvstoreStandbyBehind")
        await change(role="promoting")
        await change(role="active")
    for alert in ("KvstoreSiteClosed", "KvstoreStandbyBehind"):
        await prometheus.wait_quiet(alert)


async def test_an_archive_is_shared(cluster: LocalCluster, prometheus: Prometheus) -> None:
    archives = cluster.nodes["n1"].admin.archives
    with expect("KvstoreArchiveShared"):
        await archives.report(ArchiveReport("/shared", 30, [CutAge(1, 0)], shared_with="main"))
        await prometheus.wait_firing("KvstoreArchiveShared")
    await archives.forget("/shared")
    await prometheus.wait_quiet("KvstoreArchiveShared")


async def test_an_archive_is_replaced(cluster: LocalCluster, prometheus: Prometheus) -> None:
    archives = cluster.nodes["n1"].admin.archives
    with expect("KvstoreArchiveReplaced"):
        for archive in "first", "second":
            await archives.report(ArchiveReport("/unmounted", 30, [CutAge(1, 0)], archive=archive))
        await prometheus.wait_firing("KvstoreArchiveReplaced")
    await archives.forget("/unmounted")
    await prometheus.wait_quiet("KvstoreArchiveReplaced")


async def test_a_disk_fills(cluster: LocalCluster, prometheus: Prometheus, dials: Dials) -> None:
    with expect("KvstoreDiskNearlyFull", "KvstoreDiskFull"):
        dials.free["n2"] = 0.1
        await prometheus.wait_firing("KvstoreDiskNearlyFull", "n2")
        assert ("KvstoreDiskFull", "n2") not in await prometheus.firing()
        dials.free["n2"] = 0.01
        await prometheus.wait_firing("KvstoreDiskFull", "n2")
    dials.free.clear()
    await prometheus.wait_quiet("KvstoreDiskNearlyFull", "KvstoreDiskFull")


@contextmanager
def slow_disks(cluster: LocalCluster, seconds: float) -> Iterator[None]:
    """Delay every log commit on every node by `seconds`."""
    with contextlib.ExitStack() as healed:
        for node in cluster.nodes.values():
            writer = node.multiraft.environment.log_store.journaled._writer  # type: ignore[attr-defined]
            commit: Callable[[Sequence[Any]], None] = writer._commit

            def slowly(jobs: Sequence[Any], commit: Callable[[Sequence[Any]], None] = commit) -> None:
                time.sleep(seconds)
                commit(jobs)

            writer._commit = slowly
            healed.callback(setattr, writer, "_commit", commit)
        yield


async def test_fsync_is_slow(cluster: LocalCluster, prometheus: Prometheus) -> None:
    leader = await cluster.leader()
    with expect("KvstoreFsyncSlow", "KvstoreSlowRequests"), slow_disks(cluster, 0.2):
        for node in cluster.nodes:
            await prometheus.wait_firing("KvstoreFsyncSlow", node)
        await prometheus.wait_firing("KvstoreSlowRequests", leader)
    await prometheus.wait_quiet("KvstoreFsyncSlow", "KvstoreSlowRequests")


async def test_the_loop_stalls(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """All nodes in this test share one event loop."""
    with expect("KvstoreLoopStall"):
        fires = asyncio.ensure_future(prometheus.wait_firing("KvstoreLoopStall", "n1"))
        while not fires.done():
            time.sleep(0.3)  # noqa: ASYNC251
            await asyncio.wait([fires], timeout=0.3)
        fires.result()
    await prometheus.wait_quiet("KvstoreLoopStall", "KvstoreNodeNotScraped")


async def test_leaders_change_all_the_time(cluster: LocalCluster, prometheus: Prometheus) -> None:
    with expect("KvstoreLeaderChanges"):
        fires = asyncio.ensure_future(prometheus.wait_firing("KvstoreLeaderChanges"))
        while not fires.done():
            node = cluster.nodes[await cluster.leader()]
            node.multiraft.core.replicas[2].transfer_away()
            node.multiraft.mark(node.multiraft.core.replicas[2])
            await asyncio.wait([fires], timeout=0.2)
        fires.result()
    await prometheus.wait_quiet("KvstoreLeaderChanges")


async def test_more_comes_in_than_is_taken(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """The limit of the memory table is lowered so that no write fits."""
    with pytest.MonkeyPatch.context() as patch, expect("KvstoreOverloaded", "KvstoreHeavyKeyspace"):
        patch.setattr("kvstore.server.replica.environment.MEMTABLE_COMMANDS_MAX", -1)
        await prometheus.wait_firing("KvstoreOverloaded", await cluster.leader())
        await prometheus.wait_firing("KvstoreHeavyKeyspace")
    await prometheus.wait_quiet("KvstoreOverloaded", "KvstoreHeavyKeyspace")


async def test_a_replica_does_not_apply(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """One replica stops applying committed entries. The rule's threshold is lowered from 1,000 entries to 100."""
    leader = await cluster.leader()
    name = next(one for one in cluster.nodes if one != leader)
    multiraft = cluster.nodes[name].multiraft
    replica = multiraft.core.replicas[2]
    apply = multiraft.core.applier.apply_committed
    with pytest.MonkeyPatch.context() as patch, expect("KvstoreApplyLag"):
        patch.setattr(multiraft.core.applier, "apply_committed", lambda one: None if one is replica else apply(one))
        await prometheus.wait_firing("KvstoreApplyLag", name, seconds=60)
    apply(replica)
    multiraft.mark(replica)
    await prometheus.wait_quiet("KvstoreApplyLag")


async def test_a_key_group_outgrows_a_shard(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """The threshold is lowered to 10 kB. The shard is split on both sides of the group, as auto-splitting would."""
    keys = [b"{orders}/%d" % number for number in range(100)]
    admin = cluster.nodes["n1"].admin
    with pytest.MonkeyPatch.context() as patch, expect("KvstoreKeyGroupLarge"):
        patch.setattr(large_groups, "KEY_GROUP_REPORTED_BYTES", 10_000)
        async with cluster.client() as client:
            states = [node.multiraft.core.replicas[2].state for node in cluster.nodes.values()]
            before = min(state.data_bytes for state in states)

            async def flushed() -> bool:  # a split can only estimate where unflushed bytes belong
                return all(state.data_bytes >= before + 200 * len(keys) for state in states)

            await client.put_many([(key, b"v" * 200) for key in keys])
            await cluster.until(flushed)
            group = (await admin.split(2, b"{orders}"))["child"]
            rest = (await admin.split(group, b"{orders~"))["child"]
            await prometheus.wait_firing("KvstoreKeyGroupLarge")
            assert await client.delete_range(prefix="{orders}/") == len(keys)
        await prometheus.wait_quiet("KvstoreKeyGroupLarge")
    assert group != rest


async def test_a_replica_is_stopped(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """The other replicas keep serving the shard, and a restart recovers the stopped one."""
    with expect("KvstoreReplicaStopped"):
        multiraft = cluster.nodes["n3"].multiraft
        multiraft.core.replicas[2].fail("stopped by a test")
        multiraft.mark(multiraft.core.replicas[2])
        await prometheus.wait_firing("KvstoreReplicaStopped", "n3")
    await cluster.stop("n3")
    await cluster.start("n3")
    await prometheus.wait_quiet("KvstoreReplicaStopped", "KvstoreNodeNotScraped", "KvstoreNodeDown")


async def test_replicas_differ(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """With three different states nothing is rebuilt. Once two agree, the third is."""
    key = keyspace_prefix(1) + b"differs"
    stores = {name: node.multiraft.environment.state_store for name, node in cluster.nodes.items()}
    with expect("KvstoreReplicasInconsistent", "KvstoreReplicaRebuilt"):
        for name in ("n2", "n3"):
            stores[name].put(key, Found(name.encode(), 1, 1, 1))
        await cluster.nodes["n1"].admin.consistency.check(2)
        await prometheus.wait_firing("KvstoreReplicasInconsistent")
        stores["n2"].delete(key)
        await cluster.nodes["n1"].admin.consistency.check(2)
        await prometheus.wait_firing("KvstoreReplicaRebuilt", "n3")

    async def repaired() -> bool:
        with contextlib.suppress(KVError):
            await cluster.nodes["n1"].admin.consistency.check(2)
        return not any(node.admin.status()["inconsistent_shards"] for node in cluster.nodes.values())

    await cluster.until(repaired)


async def test_a_disk_is_damaged(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """Each state of a repair fires exactly one of the two alerts."""
    alerts = ("KvstoreDiskDamaged", "KvstoreDiskDamageRepaired")
    health = cluster.nodes["n1"].multiraft.environment.disk_health
    with expect(*alerts):
        for repair in (Repair.CHECKING, Repair.REWRITTEN):
            health.add(STATE_FILE, NO_SHARD, "by a test", repair)
            await prometheus.wait_firing(alerts[repair.is_done], "n1")
            assert (alerts[not repair.is_done], "n1") not in await prometheus.firing()
            health.findings.clear()
            await prometheus.wait_quiet(*alerts)
    lists = re.findall(r'repair[=!]~"(.*?)"', ALERTS)
    assert [set(one.split("|")) for one in lists] == [{one for one in Repair if not one.is_done}] * 2


async def test_a_scrub_is_overdue(cluster: LocalCluster, prometheus: Prometheus) -> None:
    health = cluster.nodes["n1"].multiraft.environment.disk_health
    with expect("KvstoreScrubOverdue"):
        health.scrub.finished_ms = 1
        await prometheus.wait_firing("KvstoreScrubOverdue", "n1")
    health.on_scrubbed()
    await prometheus.wait_quiet("KvstoreScrubOverdue")


async def test_nodes_are_killed(cluster: LocalCluster, prometheus: Prometheus) -> None:
    """With one node down, shards are under-replicated. With two down, they have no leader."""
    with expect("KvstoreNodeDown", "KvstoreNodeNotScraped", "KvstoreUnderReplicated", "KvstoreNoLeader"):
        await cluster.kill("n3")
        await prometheus.wait_firing("KvstoreNodeNotScraped", "n3")
        await prometheus.wait_firing("KvstoreNodeDown")
        await prometheus.wait_firing("KvstoreUnderReplicated")
        assert not {one for one in await prometheus.firing() if one[0] == "KvstoreNoLeader"}
        await cluster.kill("n2")
        await prometheus.wait_firing("KvstoreNoLeader", "n1")
    await asyncio.gather(cluster.start("n2"), cluster.start("n3"))
    await prometheus.wait_quiet(*ALERT_NAMES, seconds=60)


async def test_every_rule_was_seen_to_fire() -> None:
    assert seen == set(ALERT_NAMES)
