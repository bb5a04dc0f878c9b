"""What a node reports about damage to its disk, and to whom."""

import pytest

from kvstore.base.damage import LOG_FILE, NO_SHARD, STATE_FILE, Repair
from kvstore.base.damage_text import RECENT_MS
from kvstore.base.limits import GIB, MIB
from kvstore.server.admin.monitoring.disk_report import overdue_seconds
from kvstore.server.admin.monitoring.event_log import EventLog, Kind, Level
from tests.cli.doctor import damage
from tests.node.serving import running
from tests.server.service.secured import secured

DETAIL = "the record b'tenant-secret' does not match its checksum"


@pytest.mark.parametrize(
    ("interval", "file_bytes", "expected"),
    [(0, GIB, 0), (86_400, 0, 172_800), (0.001, MIB, 3_600), (86_400, 1_000 * GIB, 172_800 + 1_024_000)],
)
def test_the_scrubs_age_limit_allows_for_the_size_of_the_files(interval, file_bytes, expected):
    assert overdue_seconds(interval, 4 * MIB, file_bytes) == expected


async def test_only_an_admin_sees_the_key_that_a_finding_quotes():
    async with secured() as site:
        node = site.cluster.nodes["n1"]
        node.multiraft.environment.disk_health.add(STATE_FILE, 2, DETAIL, Repair.NO_COPY)
        node.multiraft.core.replicas[2].fail(f"damaged data on disk: {DETAIL}")
        for path in ("/v1/status", "/v1/status?member=n1"):
            shown, withheld = await site.get("admin", path), await site.get("monitor", path)
            (finding,) = shown["disk"]["findings"]
            assert (finding["file"], finding["shard"], finding["repair"]) == (STATE_FILE, 2, "no_copy")
            assert finding["detail"] == DETAIL
            assert withheld["disk"]["findings"] == [finding | {"detail": ""}]
            assert "tenant-secret" not in str(withheld)
            assert [one["problem"] for one in withheld["shards"] if one["id"] == 2] == [
                "damaged data on disk: the record (hidden)"
            ]
        assert shown["disk"]["scrub"]["interval_seconds"] == 86_400


def events_of(*samples):
    log = EventLog()
    for findings in samples:
        log.look_at_disk("n2", findings)
    return [(event["level"], event["at_ms"]) for event in log.since(0)]


@pytest.mark.parametrize(
    ("repairs", "expected"),
    [
        ("waiting waiting rebuilding", [(Level.WARNING, 10)]),
        ("waiting rebuilding rebuilt rebuilt", [(Level.WARNING, 10), (Level.GOOD, 20)]),
        ("rewritten rewritten", [(Level.WARNING, 10), (Level.GOOD, 20)]),
        ("no_copy no_copy", [(Level.WARNING, 10), (Level.BAD, 10)]),
        ("waiting no_copy removed", [(Level.WARNING, 10), (Level.BAD, 0), (Level.GOOD, 20)]),
    ],
)
def test_discovery_and_repair_are_recorded_once(repairs, expected):
    assert events_of(*([damage(repair)] for repair in repairs.split())) == expected


def test_the_same_replica_can_be_damaged_again():
    first, second = damage("rebuilt"), damage("waiting") | {"found_ms": 30}
    assert events_of([first], [first, second], [second])[2:] == [(Level.WARNING, 30)]


async def test_other_nodes_record_damage_once_although_its_node_restarts():
    async with running() as (cluster, _):
        observation = cluster.nodes["n1"].admin.observation

        async def recorded(count):
            async def arrived():
                answers = (await observation.pulses()).values()
                return sum(len(one["disk"]["findings"]) for one in answers if one and not one.get("slow")) == count

            await cluster.until(arrived)
            return [event["text"] for event in observation.events(0) if event["kind"] == Kind.DAMAGE]

        health = cluster.nodes["n2"].multiraft.environment.disk_health
        health.add(STATE_FILE, 99, DETAIL, Repair.NO_COPY)
        found = await recorded(1)
        assert found[0] == "n2 found damage in state/data.mdb, shard 99"
        await cluster.kill("n2")
        restarted = (await cluster.start("n2")).multiraft.environment.disk_health
        restarted.findings[:] = health.findings
        restarted.advance(restarted.findings[0], Repair.REBUILT)
        restarted.add(LOG_FILE, NO_SHARD, DETAIL, Repair.REWRITTEN)
        assert await recorded(2) == [
            *found,
            "n2 repaired the damage in state/data.mdb, shard 99: the replica was rebuilt",
            "n2 found damage in log/data.mdb",
            "n2 repaired the damage in log/data.mdb: the file was rewritten from its intact records",
        ]
        assert "tenant-secret" not in str(await observation.pulses())


async def test_metrics():
    async with running(1, scrub_seconds=0) as (cluster, _):
        node = cluster.nodes["n1"]
        health, value = node.multiraft.environment.disk_health, node.metrics.registry.get_sample_value

        def findings(file, repair):
            return value("kvstore_disk_findings", {"file": file, "repair": repair})

        assert findings(STATE_FILE, "no_copy") == 0
        health.add(STATE_FILE, 99, DETAIL, Repair.NO_COPY)
        for file in LOG_FILE, LOG_FILE, "":
            health.add(file, NO_SHARD, DETAIL, Repair.REPLACED)
        assert [findings(LOG_FILE, "replaced"), findings("unknown", "replaced")] == [2, 1]
        health.findings[0].found_ms -= RECENT_MS
        health.findings[1].repaired_ms -= RECENT_MS
        assert [findings(STATE_FILE, "no_copy"), findings(LOG_FILE, "replaced")] == [1, 1]

        assert value("kvstore_scrub_age_seconds") <= node.admin.status()["uptime_ms"] / 1_000
        assert value("kvstore_scrub_age_limit_seconds") == 0
        health.on_scrubbed()
        health.scrub.finished_ms -= 86_400_000
        health.scrubbed_bytes, health.scrub.protected = 4_096, False
        assert 86_400 <= value("kvstore_scrub_age_seconds") < 90_000
        names = "kvstore_scrub_passes_total", "kvstore_scrub_bytes_total", "kvstore_storage_protected"
        assert list(map(value, names)) == [1, 4_096, 0]
