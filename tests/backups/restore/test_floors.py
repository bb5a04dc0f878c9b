"""Revisions never go down, whichever backup is restored, and a rerun recognizes the earlier run."""

import random
import time
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from kvstore.backups.restore.records import (
    GAP_BEFORE_0_6,
    HEADROOM,
    KeyspaceRestore,
    KeyspaceSource,
    NotEmpty,
    RestoreRefused,
    Written,
)
from kvstore.base.revision_floor import DISAGREEMENT_MAX, SECOND, at_time
from kvstore.base.times import to_ms
from kvstore.server.recovery.revisions import raised
from tests.backups.backup.pieces import NOW_MS, SOME_DATA, write_backup

DAY_MS = 86_400_000
AHEAD = 2 * at_time(NOW_MS)


class Shard:
    """A sink with one shard, which holds the backup's first record unless it is empty."""

    def __init__(self, revision=0):
        self.revision = revision

    async def write(self, key, fields, *, divisible):
        self.revision = max(self.revision, fields[1])
        return Written(self.revision, b"")

    async def stored(self, page_keys):
        if self.revision:
            yield [Mock()]


class Sites:
    def __init__(self, manifest):
        self.manifest, self.now_ms = manifest, NOW_MS

    def backup(self, revision, checksum="a1"):
        manifest = replace(self.manifest, begun_ms=self.now_ms, checksum=checksum)
        return replace(manifest.keyspaces[0], revision=revision), manifest

    def restore(self, backup, shard, seen=(0, 0)):
        restore = KeyspaceRestore(shard, KeyspaceSource(backup[0], Mock(), backup[1], seen))

        async def holds_only_backup():
            return True

        restore._holds_only_backup = holds_only_backup
        return restore

    async def restored(self, backup, shard=None, *, seen=(0, 0), seconds=0):
        restore = self.restore(backup, shard := shard or Shard(), seen)
        await restore.survey()
        await restore.begin()
        assert shard.revision > backup[0].revision
        self.now_ms += seconds * 1_000
        await restore.finish()
        assert shard.revision == restore.floor
        return shard


@pytest.fixture
def sites(tmp_path, monkeypatch):
    sites = Sites(write_backup(tmp_path, SOME_DATA, ()))
    monkeypatch.setattr(time, "time_ns", lambda: sites.now_ms * 1_000_000)
    return sites


@pytest.mark.parametrize("seed", range(10))
async def test_no_order_of_backups_restores_and_recoveries_lowers_a_revision(sites, seed):
    rng, revision = random.Random(seed), 1_000
    backups = [sites.backup(revision)]

    def work():
        seconds = rng.choice([3, 60, 86_400])
        sites.now_ms += seconds * 1_000
        return revision + seconds * rng.choice([0, 1, 100_000])

    for _ in range(200):
        revision = work()
        backups.append(sites.backup(revision, f"{rng.getrandbits(64):x}"))
        issued = work()
        if rng.random() < 0.3:  # the survivor has what the last backup has
            revision = raised(revision, backups[-1][1].begun_ms)
        else:
            revision = (await sites.restored(rng.choice(backups))).revision
        assert issued < revision < at_time(sites.now_ms + 2_000)


async def test_the_restore_that_ends_later_is_higher(sites):
    backup = sites.backup(1)
    assert (await sites.restored(backup, seconds=3_600)).revision >= at_time(NOW_MS + 3_600_000)


async def test_revisions_ahead_of_the_clock_are_passed_by_their_age(sites):
    low, high = sites.backup(1), sites.backup(AHEAD)
    sites.now_ms += 60_000
    for shard in (await sites.restored(high), await sites.restored(low, seen=(AHEAD, NOW_MS))):
        assert 60 * SECOND <= shard.revision - AHEAD < 61 * SECOND


async def test_a_clock_that_is_behind_still_leaves_a_gap(sites):
    backup = sites.backup(revision := at_time(NOW_MS - DAY_MS))
    sites.now_ms = 0
    assert (await sites.restored(backup)).revision >= revision + DISAGREEMENT_MAX


def test_the_floor_passes_earlier_releases_and_has_14_digits_until_2044():
    assert (
        2 * 10**13
        < at_time(to_ms(datetime(2027, 1, 1, tzinfo=UTC)))
        < at_time(to_ms(datetime(2044, 1, 1, tzinfo=UTC)))
        < 10**14
    )


def test_a_floor_beyond_exact_json_numbers_is_refused(sites):
    backup = sites.backup(1)
    sites.now_ms += 3_000 * 365 * DAY_MS
    with pytest.raises(RestoreRefused):
        sites.restore(backup, Shard())


async def test_a_rerun_recognizes_its_own_finished_restore_only(sites):
    backup, other = sites.backup(1_000), sites.backup(1_000, "b2")
    floor = (await sites.restored(backup)).revision
    sites.now_ms += DAY_MS
    assert (await sites.restored(backup, Shard(floor))).revision == floor
    assert (await sites.restored(backup, Shard(floor), seen=(AHEAD, NOW_MS))).revision >= AHEAD
    for source, revision, unidentified in (
        (backup, floor, False),
        (other, floor, True),
        (backup, at_time(NOW_MS), True),
        (backup, 1_000 + GAP_BEFORE_0_6 - HEADROOM + 1, True),  # an earlier release began it
    ):
        rerun = sites.restore(source, Shard(revision))
        assert (await rerun.survey(), rerun.unidentified) == (True, unidentified)
    with pytest.raises(NotEmpty):  # the backup's own cluster
        await sites.restore(backup, Shard(2_000)).survey()
