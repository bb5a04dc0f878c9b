"""`kvctl import` of files that a real etcd wrote, intact and damaged."""

import contextlib
import gzip
import hashlib
import io
import lzma
import mmap
import random
import re
import shutil
import struct
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.backup_format.etcd_snapshot import pages
from kvstore.backup_format.etcd_snapshot.contents import Contents
from kvstore.backup_format.etcd_snapshot.reader import BadSnapshot, Database, valid_metas
from kvstore.cli.transfer import etcd_file, etcd_import
from kvstore.remote.failure import CommandFailed
from tests.cli.conftest import Kvctl
from tests.server.api.etcd.clients import GrpcClient
from tests.server.api.etcd.servers import EtcdCluster, run_etcd

pytestmark = pytest.mark.slow

EVERYTHING = {"key": b"\0", "range_end": b"\0"}
PAGE = mmap.PAGESIZE  # as in a file that etcd wrote here
GOLDEN = Path(__file__).with_name("data") / "etcd-3.4.db.gz"
"""Saved from etcd 3.4.23; `test_a_snapshot_of_etcd_3_4` says what it holds."""


@pytest.fixture(scope="module")
def cluster():
    with EtcdCluster(1) as cluster:
        yield cluster


@pytest.fixture
def ctl(cluster):
    return Kvctl(",".join(cluster.endpoints))


def run(*command):
    subprocess.run([str(one) for one in command], check=True, capture_output=True)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A snapshot, the member's own file, and what etcd served."""
    if not all(map(shutil.which, ("etcd", "etcdctl", "etcdutl"))):
        pytest.skip("etcd is not installed")
    folder = tmp_path_factory.mktemp("saved")
    with run_etcd(folder) as address, GrpcClient(address) as client:
        for lease, ttl in ((-3, 597), (4, 604), (5, 1 << 28)):
            client.call("LeaseGrant", ID=lease, TTL=ttl)
        for turn in range(4):
            puts = [{"request_put": {"key": b"k/%02d" % n, "value": b"%d" % turn * n}} for n in range(turn, 100)]
            client.call("Txn", success=puts)
        client.call("Compact", revision=3, physical=True)
        client.call("Put", key=b"x" * 5_000)  # too long, but deleted
        client.call("DeleteRange", key=b"k/5", range_end=b"y")
        client.call("Put", key=b"k/50", lease=-3)
        client.call("Put", key=b"\xff" * 4_096, value=bytes(20_000), lease=4)
        client.call("DeleteRange", key=b"k/10")
        run("etcdctl", "--endpoints", address, "user", "add", "ann:secret")
        run("etcdctl", "--endpoints", address, "snapshot", "save", folder / "snapshot.db")
        expected = client.call("Range", **EVERYTHING)
    member = folder / "default.etcd/member/snap/db"
    return SimpleNamespace(snapshot=folder / "snapshot.db", member=member, expected=expected)


def records(cluster, keyspace):
    with cluster.sync_client(keyspace=keyspace) as client:
        return [(one.key, one.value, one.create_revision, one.mod_revision, one.version) for one in client.scan()]


def expected_records(saved, prefix=b""):
    found = [one for one in saved.expected.kvs if one.key.startswith(prefix)]
    return [(one.key, one.value, one.create_revision, one.mod_revision, one.version) for one in found]


def written(tmp_path, data):
    (path := tmp_path / "file").write_bytes(data)
    return str(path)


def test_a_snapshot_is_served_as_etcd_served_it(cluster, ctl, saved, monkeypatch):
    monkeypatch.setattr(etcd_file, "SORT_BYTES", 3_000)
    monkeypatch.setattr(etcd_file, "PAGE_BYTES", 500)
    result = ctl("import", str(saved.snapshot))
    assert f"and 3 leases at revision {saved.expected.header.revision} into keyspace etcd" in result.stdout
    assert result.stderr == "warning: etcd's 1 user and 0 roles are not imported; create tokens in their place\n"
    with GrpcClient(cluster.etcd_address("n1")) as copy:
        assert copy.call("Range", **EVERYTHING).kvs == saved.expected.kvs
        infos = [copy.call("LeaseTimeToLive", ID=lease, keys=True) for lease in (-3, 5)]
        assert [(one.grantedTTL, one.keys) for one in infos] == [(597, [b"k/50"]), (1 << 28, [])]
        assert copy.call("Put", key=b"next").header.revision == saved.expected.header.revision + 1
    assert "already has keys" in ctl("import", str(saved.snapshot), exit_code=1).stderr


def test_a_snapshot_of_etcd_3_4(cluster, ctl):
    done = ctl.json("import", str(GOLDEN), "--keyspace", "old")
    assert (done["revision"], done["leases"]) == (6, 1)  # the delete at revision 6 was compacted
    assert records(cluster, "old") == [(b"a", b"2", 2, 3, 2), (b"leased", b"3", 4, 4, 1)]
    with cluster.sync_client(keyspace="old") as client:
        [lease] = client.leases()
    assert lease.ttl == 3_600


def test_a_checkpointed_lease_starts_with_its_remaining_time(cluster, ctl, saved, tmp_path):
    """etcd's first checkpoint takes five minutes, so one is written over a TTL of the same length."""
    data = saved.snapshot.read_bytes()[: -pages.HASH_BYTES]
    data = data.replace(b"\x08\x05\x10\x80\x80\x80\x80\x01", b"\x08\x05\x10\x90\x1c\x18\xac\x02")
    ctl("import", written(tmp_path, data), "--keyspace", "checkpoint", "--allow-stale")
    with cluster.sync_client(keyspace="checkpoint") as client:
        lease = client.lease_info(5)
    assert (lease.ttl, lease.remaining <= 300) == (3_600, True)


@pytest.mark.parametrize("form", ["member", "torn-0", "torn-1", "stdin", "xz"])
def test_other_forms_of_the_file(cluster, ctl, saved, tmp_path, form):
    data = bytearray(saved.snapshot.read_bytes())
    if form == "member":
        data = saved.member.read_bytes() + bytes(10 * PAGE)
    elif form.startswith("torn"):
        older = data[PAGE : PAGE + 80]  # a snapshot's two meta pages describe the same tree
        data = data[: -pages.HASH_BYTES]
        start = PAGE * int(form[-1])
        data[start : start + 80] = older[::-1]
    elif form == "xz":
        data = lzma.compress(data, preset=0)
    command = "import", "-" if form == "stdin" else written(tmp_path, data), "--keyspace", form
    if form not in ("stdin", "xz"):
        assert re.search(
            f"STALE: .*{'no checksum' if form == 'member' else 'meta page'}", ctl.error(*command, exit_code=1)
        )
        assert form not in [row["name"] for row in ctl.json("keyspaces")]
        command += ("--allow-stale",)
    ctl(*command, stdin=bytes(data))
    assert records(cluster, form) == expected_records(saved)


def test_a_restored_file_with_a_raised_revision(cluster, ctl, saved, tmp_path):
    folder = tmp_path / "restored"
    run(
        "etcdutl", "snapshot", "restore", saved.snapshot, "--data-dir", folder, "--bump-revision=99", "--mark-compacted"
    )
    done = ctl.json("import", str(folder / "member/snap/db"), "--keyspace", "raised", "--allow-stale")
    assert done["revision"] == saved.expected.header.revision + 99
    assert records(cluster, "raised") == expected_records(saved)


def restoring(ctl):
    return [row["name"] for row in ctl.json("keyspaces") if row.get("restoring")]


def test_an_interrupted_import_is_marked_until_it_is_run_again(cluster, ctl, saved, tmp_path, monkeypatch):
    monkeypatch.setattr(etcd_import, "BATCH_BYTES", 300)
    store, calls = etcd_import.Migration._store, []

    async def failing(migration, batch):
        calls.append(batch[0].key)
        if len(calls) == 3:
            raise CommandFailed("UNREACHABLE", "outage")
        await store(migration, batch)

    monkeypatch.setattr(etcd_import.Migration, "_store", failing)
    command = ("import", str(saved.snapshot), "--keyspace", "part", "--prefix", "k/")
    assert "incomplete" in ctl(*command, exit_code=1).stderr
    assert "part" in restoring(ctl)
    assert "import into keyspace part has not finished" in ctl("doctor", exit_code=None).stdout
    assert "keys may be missing: part" in ctl("backup", str(tmp_path / "half"), "--only", "part").stderr
    refusal = ctl("import", str(saved.member), *command[2:], "--allow-stale", exit_code=1).stderr
    assert "already has keys" in refusal
    assert "unfinished import" in refusal
    assert ctl.json(*command)["leases"] == 1
    assert "unfinished" not in ctl(*command, exit_code=1).stderr
    assert "part" not in restoring(ctl)
    assert calls[2] == calls[3]
    assert records(cluster, "part") == expected_records(saved, b"k/")


def test_limits_are_checked_first_and_can_be_skipped(cluster, ctl, saved, monkeypatch):
    command = ("import", str(saved.snapshot), "--keyspace", "bounded")
    for name, limit, message in (
        ("LONG_KEY_BYTES_MAX", 4_095, "has 4,096 bytes"),
        ("LEASE_KEYS_MAX", 0, "key k/50 is on lease"),
        ("SHARD_LEASES_MAX", 2, "the number of leases is 3"),
        ("ETCD_REQUEST_BYTES_MAX", 19_999, "a value of 20,000 bytes"),
    ):
        monkeypatch.undo()
        monkeypatch.setattr(etcd_file, name, limit)
        assert message in ctl.error(*command, exit_code=1)
    assert "bounded" not in ctl("keyspaces").stdout
    assert "skipped 1 key" in ctl(*command, "--skip-bad", exit_code=1).stderr
    assert records(cluster, "bounded") == expected_records(saved)[:-1]


def test_a_key_whose_lease_is_missing_is_kept(cluster, ctl, saved, tmp_path):
    data = saved.snapshot.read_bytes()[: -pages.HASH_BYTES].replace(bytes(100) + b"\x30\x04", bytes(100) + b"\x30\x09")
    result = ctl("import", written(tmp_path, data), "--keyspace", "orphan", "--allow-stale")
    assert "the leases of 1 key are missing" in result.stderr
    assert " 3 leases " in result.stdout
    assert records(cluster, "orphan") == expected_records(saved)


def test_unsuitable_targets_and_options(ctl, saved):
    ctl("keyspaces", "create", "plain")
    assert "not an etcd keyspace" in ctl.error("import", str(saved.snapshot), "--keyspace", "plain", exit_code=1)
    assert "not an etcd keyspace" in ctl.error("--keyspace", "default", "import", str(saved.snapshot), exit_code=1)
    assert "do not apply" in ctl("import", str(saved.snapshot), "--from-line", "2", exit_code=2).stderr


@pytest.mark.usefixtures("saved")
def test_the_file_of_a_running_etcd_is_refused(ctl, tmp_path):
    with run_etcd(tmp_path):
        path = tmp_path / "default.etcd/member/snap/db"
        assert "in use by a running etcd" in ctl.error("import", str(path), "--keyspace", "busy", exit_code=1)


@pytest.mark.parametrize(("owner", "name"), [(etcd_file.FileSource, "_check_limits"), (etcd_import, "Migration")])
def test_a_file_that_changes_is_not_imported(ctl, saved, tmp_path, monkeypatch, owner, name):
    path, original = written(tmp_path, saved.snapshot.read_bytes()), getattr(owner, name)

    def after_a_change(*arguments):
        Path(path).write_bytes(saved.member.read_bytes())
        return original(*arguments)

    monkeypatch.setattr(owner, name, after_a_change)
    assert "changed while it was read" in ctl("import", path, "--keyspace", "changing", exit_code=1).stderr


def damaged_files(snapshot):
    """Each with its error. Most have no checksum, so that the structure alone shows the damage."""
    data = snapshot[: -pages.HASH_BYTES]
    buckets = dict(Database(io.BytesIO(data)).buckets())
    leaves = list(buckets[b"key"])
    first, second = leaves[0].offset, leaves[1].offset
    fullest = max(leaves, key=lambda leaf: len(leaf.entries))
    top = valid_metas(io.BytesIO(data))[0].root * PAGE
    name = re.compile(rb"key.\0{15}", re.DOTALL).search(data, top).start()
    branch = PAGE * data[name + 3]
    count = struct.unpack_from("<H", data, first + 10)[0]
    entry = first + 16 + 16 * count

    def patched(offset, new):
        new = struct.pack("<Q", new) if isinstance(new, int) else new
        return data[:offset] + new + data[offset + len(new) :]

    yield snapshot[:-1] + bytes([snapshot[-1] ^ 1]), "checksum does not match"
    yield snapshot[:-1], "nor a whole checksum"
    yield data[:-PAGE], "truncated"
    yield gzip.compress(snapshot)[:-20], "gzip data is truncated"
    yield patched(0, bytes(2 * PAGE)), "neither meta page"
    yield patched(first, 1), "has the id 1"
    yield patched(first + 8, b"\x10"), "neither a branch nor a leaf"
    yield patched(first + 10, b"\0\0"), "is empty"
    yield patched(first + 10, struct.pack("<H", count + 1)), "misplaced entry"
    yield patched(first + 12, b"\xff\xff"), "out of bounds"
    yield patched(branch + 24, 1 << 40), "out of bounds"
    yield patched(branch + 24, branch // PAGE), "used twice"
    yield patched(branch + 40, first // PAGE), "used twice"
    yield patched(branch + 24, second // PAGE), "outside its parent's range"
    yield patched(fullest.offset + 16 + 16 * len(fullest.entries), b"\x7f"), "out of order"
    yield patched(entry + 17, b"\x0b"), "key at byte"
    yield patched(name, b"kez"), "no bucket named key"


def test_a_damaged_file_is_refused_before_the_keyspace_is_created(ctl, saved, tmp_path):
    for data, message in damaged_files(saved.snapshot.read_bytes()):
        assert message in ctl.error("import", written(tmp_path, data), "--keyspace", "never", exit_code=1)
    assert "never" not in ctl("keyspaces").stdout


def read_all(data):
    database = Database(io.BytesIO(data))
    database.digest()
    return [(*change, database.read(*change[-2:])) for leaf in Contents(database).changes() for change in leaf]


@pytest.mark.parametrize("seed", range(3))
def test_mutated_files_are_read_or_refused(saved, seed):
    rng = random.Random(seed)
    data = (saved.member.read_bytes(), saved.snapshot.read_bytes(), gzip.decompress(GOLDEN.read_bytes()))[seed]
    data = data[: Database(io.BytesIO(data)).used_bytes]
    filled = [offset for offset, byte in enumerate(data) if byte]
    outcomes = []
    for _ in range(100):
        mutated = bytearray(data)
        for _ in range(rng.choice((1, 1, 4))):
            offset = rng.choice((rng.choice(filled), rng.randrange(0, len(data), PAGE) + rng.randrange(80)))
            mutated[offset] = rng.choice((0, 1, 0x80, 0xFF, rng.randrange(256)))
        with pytest.raises(BadSnapshot) if mutated != data else contextlib.nullcontext():
            read_all(bytes(mutated) + hashlib.sha256(data).digest())
        for meta in (16, PAGE + 16):  # so that wrong fields get past the meta page's own checksum
            pages.CHECKSUM.pack_into(mutated, meta + 56, pages.checksum(mutated[meta : meta + 56]))
        try:
            outcomes.append(bool(read_all(bytes(mutated))))
        except BadSnapshot:
            outcomes.append(False)
    assert 0 < sum(outcomes) < len(outcomes)
