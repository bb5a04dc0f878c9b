"""What a node reports about damage to its disk, and to whom."""

import pytest

from kvstore.admin.disk_report import overdue_seconds
from kvstore.base.damage import STATE_FILE, Repair
from kvstore.base.limits import GIB, MIB
from tests.service.secured import secured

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
        node.host.environment.disk_health.add(STATE_FILE, 2, DETAIL, Repair.NO_COPY)
        node.host.core.replicas[2].fail(f"damaged data on disk: {DETAIL}")
        for path in ("/v1/status", "/v1/status?member=n1"):
            shown, withheld = await site.get("admin", path), await site.get("monitor", path)
            (finding,) = shown["disk"]["findings"]
            assert (finding["file"], finding["shard"], finding["repair"]) == (STATE_FILE, 2, "no_copy")
            assert finding["detail"] == DETAIL
            assert withheld["disk"]["findings"] == [finding | {"detail": ""}]
            assert "tenant-secret" not in str(withheld)
            assert [one["problem"] for one in withheld["shards"] if one["id"] == 2] == ["damaged data on disk"]
        assert shown["disk"]["scrub"]["interval_seconds"] == 86_400
