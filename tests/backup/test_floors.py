"""The revision floor of a restore from an archive that has seen more than the restored cut."""

from __future__ import annotations

import time
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.restore.records import FLOOR_BITS, HEADROOM, REVISION_GAP, KeyspaceRestore, KeyspaceSource
from tests.backup.pieces import NOW_MS, SOME_DATA, write_backup

SEEN = 5 * REVISION_GAP


@pytest.fixture
def restore_of(tmp_path, monkeypatch):
    manifest = write_backup(tmp_path, SOME_DATA, ())
    monkeypatch.setattr(time, "time_ns", lambda: (NOW_MS + 100_000) * 1_000_000)

    async def one_record(page_keys):
        yield Mock()

    sink = Mock(stored=one_record)
    return lambda *seen: KeyspaceRestore(sink, KeyspaceSource(manifest.keyspaces[0], Mock(), manifest, *seen))


def test_the_floor_passes_what_was_seen_and_its_age(restore_of):
    assert restore_of((1, NOW_MS)).floor == restore_of().floor < 2 * REVISION_GAP
    excess = restore_of((SEEN, NOW_MS + 40_000)).floor - SEEN - REVISION_GAP
    assert 60 << FLOOR_BITS < excess < 62 << FLOOR_BITS


@pytest.mark.parametrize("finished", [True, False])
@pytest.mark.parametrize("seen", [SEEN, 2 * SEEN])
async def test_a_rerun_recognizes_the_earlier_run(restore_of, seen, finished):
    earlier, rerun = restore_of((SEEN, NOW_MS)), restore_of((seen, NOW_MS))
    rerun.raise_revisions = AsyncMock(return_value={earlier.floor if finished else earlier.floor - HEADROOM})
    rerun._holds_only_backup = AsyncMock(return_value=True)
    assert await rerun.survey()
    assert rerun.unidentified is not finished
    assert rerun.floor > seen + REVISION_GAP
    assert (rerun.floor == earlier.floor) is (seen == SEEN)
