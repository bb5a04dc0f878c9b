"""A data directory counts as lost or damaged only for what was seen in it, never because access failed."""

import asyncio
import errno
import os
import shutil

import lmdb
import pytest

from jepsen.damage.lmdb_pages import RECORD_COUNT
from kvstore.base.clock import SystemClock
from kvstore.base.errors import DamagedRecord, StartedTooEarly, StartRefused
from kvstore.node.health_file import load_health
from kvstore.node.member_file import MemberFile
from kvstore.server.meta.policy import Policy
from kvstore.server.meta.policy_cache import PolicyCache
from kvstore.server.recovery.inspection import inspected_node
from kvstore.server.recovery.survey import NotUsable
from kvstore.storage import lost_copies
from kvstore.storage.directory import FORMAT_VERSION, DataDirectory
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.lmdb_env import load_failure, open_environment
from kvstore.storage.lmdb_pages import PageFile
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.protocol import NodeIdentity
from kvstore.storage.suspect_marker import SuspectMarker
from kvstore.system.presence import is_absent
from kvstore.testing import LocalCluster
from tests.storage.blindness import ERRORS, blind_to

MAP_BYTES = 16 << 20
IDENTITY = NodeIdentity(FORMAT_VERSION, "ab" * 16, "n1", cluster="cd" * 16)
each_error = pytest.mark.parametrize("code", ERRORS, ids=errno.errorcode.get)
each_part = pytest.mark.parametrize("part", ["log", "state"])


def stored_identity(path, new=None):
    """Opens the directory and its log, as a node does."""
    directory = DataDirectory.open(path, map_bytes=MAP_BYTES)
    try:
        log = LmdbLogStore.open_in(directory, loop=asyncio.get_running_loop(), on_fatal=print, map_bytes=MAP_BYTES)
        if new:
            log.set_node_identity(new)
        found = log.node_identity()
        log.close()
        return found
    finally:
        directory.close()


@pytest.fixture
async def data(tmp_path):
    stored_identity(tmp_path / "data", IDENTITY)
    return tmp_path / "data"


def test_absence_is_what_the_system_reports(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("unmounted")
    names = ("file", "link", "other", "other/deep/below", "file/below")
    assert [is_absent(tmp_path / name) for name in names] == [False, False, True, True, True]
    for name in ("link/below", "link/deep/below"):
        with pytest.raises(FileNotFoundError):
            is_absent(tmp_path / name)


@each_error
@pytest.mark.parametrize(
    "name",
    ["FORMAT", "FORMAT.copy", "log", "log/data.mdb", "log/journal-0", "log/STALE", "state", "state/data.mdb.damaged"],
)
async def test_an_access_error_refuses_the_start_and_loses_nothing(data, name, code):
    with blind_to(data / name, code), pytest.raises((StartRefused, OSError), match=os.strerror(code)) as caught:
        stored_identity(data)
    assert not isinstance(caught.value, DirectoryLost)
    assert stored_identity(data) == IDENTITY


@each_error
async def test_stores_that_cannot_be_seen_are_not_deleted_as_unfinished(data, code):
    (data / "FORMAT").rename(data.parent / "FORMAT")
    with blind_to(data / "log/data.mdb", code), pytest.raises(StartRefused):
        stored_identity(data)
    (data.parent / "FORMAT").rename(data / "FORMAT")
    assert stored_identity(data) == IDENTITY


async def test_a_journal_is_not_deleted_as_unfinished(data):
    for name in ("FORMAT", "log/data.mdb"):
        (data / name).unlink()
    with pytest.raises(DirectoryLost):
        stored_identity(data)
    assert (data / "log/journal-0").exists()


async def test_a_damaged_record_count_neither_hides_records_nor_gets_them_deleted(data):
    shutil.rmtree(data / "state")
    for name in ("FORMAT", *data.glob("log/journal-*")):
        (data / name).unlink()
    records = records_of(data / "log")
    with PageFile(data / "log/data.mdb") as file:
        page_bytes = file.checked_meta().page_bytes
    with (data / "log/data.mdb").open("r+b") as file:
        for page in (0, 1):
            file.seek(page * page_bytes + RECORD_COUNT.start)
            file.write(bytes(len(RECORD_COUNT)))
    with pytest.raises(DirectoryLost):
        stored_identity(data)
    assert records_of(data / "log") == records


def records_of(folder):
    with open_environment(folder, map_bytes=MAP_BYTES) as environment, environment.begin() as txn:
        return list(txn.cursor())


def mount_point(folder, *names):
    folder.mkdir()
    for name in names:
        (folder / name).touch()


def link_to_mount_point(folder):
    mount_point(folder.parent.with_name("mnt"))
    folder.symlink_to(folder.parent.with_name("mnt"))


UNMOUNTED = {
    "mount point": mount_point,
    "mount point with marks": lambda folder: mount_point(folder, "STALE", "NOT_MOUNTED"),
    "link to a mount point": link_to_mount_point,
    "dangling link": lambda folder: folder.symlink_to(folder.parent.with_name("mnt") / "below"),
}


@each_part
@pytest.mark.parametrize("kind", UNMOUNTED)
async def test_an_unmounted_disk_is_awaited_until_the_operator_gives_it_up(data, part, kind):
    disk = (data / part).rename(data.with_name("disk"))
    UNMOUNTED[kind](data / part)
    with pytest.raises(StartedTooEarly, match="mount its disk"):
        stored_identity(data)
    with pytest.raises(NotUsable) as caught:
        async with inspected_node(data, print):
            pass
    assert "leave this node out" not in str(caught.value)
    (data / part).unlink() if (data / part).is_symlink() else shutil.rmtree(data / part)
    with pytest.raises(DirectoryLost):
        stored_identity(data)
    (data / part).symlink_to(disk)
    assert stored_identity(data) == IDENTITY


@each_part
async def test_a_file_that_is_missing_beside_the_others_is_lost(data, part):
    (data / part / "data.mdb").unlink()
    with pytest.raises(DirectoryLost, match="is missing"):
        stored_identity(data)


@each_error
async def test_a_move_takes_no_error_for_a_file_that_is_not_there(data, code):
    with blind_to(data / "state", code), pytest.raises(OSError, match=os.strerror(code)):
        lost_copies.begin_move(data, "why")
    lost_copies.begin_move(data, "why")
    with blind_to(data / lost_copies.MOVING, code), pytest.raises(OSError, match=os.strerror(code)):
        lost_copies.is_moving(data)
    with blind_to(data / "state", code), pytest.raises(OSError, match=os.strerror(code)):
        lost_copies.finish_move(data, "", 0)
    assert (lost_copies.finish_move(data, "", 0) / "state/data.mdb").exists()


@pytest.mark.parametrize(
    ("error", "is_lost"),
    [
        (lmdb.CorruptedError("MDB_CORRUPTED"), True),
        (DamagedRecord("bad checksum"), True),
        (lmdb.MapFullError("MDB_MAP_FULL"), False),
        (lmdb.ReadersFullError("MDB_READERS_FULL"), False),
        (lmdb.Error("in words that nobody expected"), False),
    ],
)
def test_only_an_error_that_means_damage_loses_a_store(error, is_lost):
    assert isinstance(load_failure("log", error, file="log/data.mdb"), DirectoryLost) == is_lost


@pytest.mark.parametrize("content", [b"", bytes(40), b"checked\n" + bytes(6) + b"start\n"])
def test_a_power_cut_is_not_taken_for_a_crash(tmp_path, content):
    (tmp_path / "SUSPECT").write_bytes(content)
    marker = SuspectMarker(tmp_path)
    marker.close()
    assert (marker.crash, marker.is_set) == ("", False)


@pytest.mark.parametrize(("content", "findings"), [(b"", 0), (bytes(300), 0), (b"garbage" * 9, 1)])
def test_a_health_file_that_a_power_cut_left_blank_is_no_finding(tmp_path, content, findings):
    (tmp_path / "HEALTH").write_bytes(content)
    assert len(load_health(tmp_path / "HEALTH", lambda: 1).findings) == findings


@each_error
def test_a_health_file_that_cannot_be_seen_is_no_finding(tmp_path, code):
    with blind_to(tmp_path / "HEALTH", code):
        assert load_health(tmp_path / "HEALTH", lambda: 1).findings == []


@each_error
@pytest.mark.parametrize("name", ["policy", "policy.copy"])
def test_a_policy_file_that_cannot_be_seen_is_no_finding_and_its_twin_is_used(tmp_path, name, code):
    PolicyCache(tmp_path / "policy").learn(Policy(version=7))
    with blind_to(tmp_path / name, code):
        cache = PolicyCache(tmp_path / "policy", repairs=True)
    assert (cache.current, cache.damaged) == (Policy(version=7), [])


@each_error
def test_a_member_file_that_cannot_be_seen_is_neither_absent_nor_damaged(tmp_path, code):
    with blind_to(tmp_path / "MEMBER", code), pytest.raises(OSError, match=os.strerror(code)):
        MemberFile(tmp_path, SystemClock()).load()


async def test_a_node_that_cannot_see_its_member_file_refuses_to_start():
    async with LocalCluster(nodes=1) as cluster:
        await cluster.stop("n1")
        with blind_to(cluster.folder / "n1/MEMBER", errno.ESTALE), pytest.raises(StartRefused, match="can't read"):
            await cluster.start("n1")
        assert not (await cluster.start("n1")).multiraft.environment.disk_health.findings
