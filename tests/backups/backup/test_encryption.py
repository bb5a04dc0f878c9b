"""The encrypted file format, key files, and encrypted backups through kvctl."""

import base64
import json
import random
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.backup import encryption, fetch
from kvstore.backups.backup.encryption import (
    CHUNK_BYTES,
    InvalidKeyFile,
    KeyMismatch,
    Keys,
    NotEncrypted,
    Tampered,
    Truncated,
    decrypt,
    encrypt,
)
from kvstore.backups.backup.files import MANIFEST, SNAPSHOTS, open_backup
from kvstore.backups.backup.run import BackupRun
from kvstore.remote.failure import CommandFailed
from kvstore.testing.local_cluster import ThreadedCluster
from tests.cli.conftest import Kvctl

OLD, NEW = bytes(range(32)), bytes(range(224, 256))
KEYS = Keys([OLD])
HEADER_BYTES, OVERHEAD_BYTES = 57, 21  # per file; per chunk
TEXT = b"three chunks of text"


def plain(data, keys=KEYS, name="a", step=1 << 30):
    return b"".join(decrypt((data[at : at + step] for at in range(0, len(data), step)), name, keys))


def small_chunks(text=TEXT):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(encryption, "CHUNK_BYTES", 8)
        return encrypt(text, "a", KEYS)


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
@pytest.mark.parametrize("keys", [KEYS, None], ids=["encrypted", "plain"])
def test_round_trip(size, keys):
    data = random.Random(size).randbytes(size)
    stored = encrypt(data, "a", keys)
    assert plain(stored, keys) == plain(stored, keys, step=7) == data


def test_each_file_has_its_own_key():
    assert encrypt(TEXT, "a", KEYS)[HEADER_BYTES:] != encrypt(TEXT, "a", KEYS)[HEADER_BYTES:]


def test_the_golden_file_stays_readable():
    stored = (Path(__file__).parent / "encrypted1.bin").read_bytes()
    assert KEYS.ids == ("fae90b9421ad3499",)
    assert plain(stored, Keys([NEW, OLD]), "golden/é") == bytes(range(256)) * 257


def test_every_truncation_is_reported_as_one():
    stored = small_chunks()
    for size in range(len(stored)):
        with pytest.raises(Truncated):
            plain(stored[:size])


def test_every_flipped_bit_is_detected_and_none_is_blamed_on_the_key():
    stored = small_chunks()
    for at in range(len(stored)):
        for bit in range(8):
            with pytest.raises(NotEncrypted if at < len(encryption.MAGIC) else BackupDamaged):
                plain(stored[:at] + bytes([stored[at] ^ 1 << bit]) + stored[at + 1 :])


def test_chunks_cannot_be_rearranged():
    def split(stored):
        size = 8 + OVERHEAD_BYTES
        return stored[:HEADER_BYTES], *(stored[at : at + size] for at in range(HEADER_BYTES, len(stored), size))

    header, first, second, last = split(small_chunks())
    assert plain(header + first + second + last) == TEXT
    for chunks in (
        (second, first, last),
        (first, last),
        (first, first, second, last),
        (first, b"\1" + second[1:]),  # marked as the last
        (first, split(small_chunks())[2], last),
        (first, second, last, b"\0"),
    ):
        with pytest.raises(Tampered):
            plain(header + b"".join(chunks))


@given(st.lists(st.tuples(st.integers(0, 150), st.integers(0, 40), st.binary(max_size=40)), min_size=1, max_size=4))
def test_a_mutated_file_yields_only_a_prefix_and_a_typed_error(edits):
    stored = small_chunks()
    mutated, read = bytearray(stored), []
    for at, length, data in edits:
        mutated[at : at + length] = data
    try:
        for block in decrypt([bytes(mutated)], "a", KEYS):
            read.append(block)  # noqa: PERF402
    except BackupDamaged, KeyMismatch:
        assert mutated != stored
        assert TEXT.startswith(b"".join(read))
    else:
        assert mutated == stored


# -- key files

LINES = f"{NEW.hex()}\n{OLD.hex()}\n"


@pytest.mark.parametrize(
    "data",
    [
        LINES.encode(),
        LINES.strip().upper().encode(),
        LINES.replace("\n", "\r").encode(),
        *(LINES.replace("\n", "\r\n").encode(name) for name in ("utf-8-sig", "utf-16", "utf-16-be", "utf-32")),
        f"{NEW.hex()}\n".encode() + f"{OLD.hex()}\r\n".encode("utf-16"),
        f"# clé\n\n  {NEW.hex()}\t# since May\n{OLD.hex()} \n{NEW.hex()}".encode("latin-1"),
        base64.b64encode(NEW) + b"\n" + base64.b64encode(OLD),
        base64.urlsafe_b64encode(NEW) + b"\n" + OLD.hex().encode(),
    ],
    ids=lambda _: "",
)
def test_key_files_as_people_save_them(tmp_path, data):
    (tmp_path / "keys").write_bytes(data)
    assert Keys.load(tmp_path / "keys").ids == Keys([NEW, OLD]).ids


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"# none\n", "holds no key"),
        (b"correct horse battery staple", "line 1: expected a key"),
        (LINES[:-2].encode(), "line 2: expected a key"),
        (LINES.replace("\n", "").encode(), "line 1: expected a key"),
        (NEW, "line 1: expected a key"),
        (LINES.encode() * 1_000, "larger than"),
    ],
    ids=lambda _: "",
)
def test_a_bad_key_file_is_refused_without_quoting_it(tmp_path, data, message):
    (tmp_path / "keys").write_bytes(data)
    with pytest.raises(InvalidKeyFile, match=message) as refused:
        Keys.load(tmp_path / "keys")
    assert not any(text in str(refused.value) for text in ("horse", NEW.hex()[:16], OLD.hex()[:16]))


# -- kvctl

DATA = {f"{letter}-secret-key": f"secret-value-{letter}" * 100 for letter in "az"}


@pytest.fixture(scope="module")
def cluster():
    with ThreadedCluster(1) as running, running.sync_client(timeout=30) as kv:
        kv.put_many(DATA)
        Kvctl(running.endpoints[0])("shards", "split", str(kv.routes()[-1].id), "--at", "m-secret-bound")
        yield running


@pytest.fixture
def ctl(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("old").write_text(OLD.hex())
    Path("new").write_text(NEW.hex())
    Path("both").write_text(LINES)
    return Kvctl(cluster.endpoints[0])


def key(file):
    return ("--encryption-key-file", file) if file else ()


def interrupt_backup(ctl, *arguments):
    """Stops after the first of two pieces."""

    def stop(run, piece):
        raise CommandFailed("STOPPED", "by the test")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fetch, "STREAMS_PER_KEYSPACE", 1)
        patch.setattr(BackupRun, "_keep", stop)
        assert "STOPPED" in ctl("backup", "--only", "default", *arguments, exit_code=1).stderr


def contents(folder):
    return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


@pytest.mark.medium
@pytest.mark.parametrize(("path", "staging"), [("b", "b"), ("b.tar", "b.tar.part")])
def test_an_interrupted_backup_reveals_nothing_and_resumes_and_restores(ctl, cluster, path, staging):
    interrupt_backup(ctl, path, "--no-compress", *key("old"))
    staged = contents(staging)
    assert staged.keys() == {SNAPSHOTS, "piece-000001.kvb"}
    (token,) = json.loads(plain(staged[SNAPSHOTS], name=SNAPSHOTS)).values()
    for file, code in (("", "KEY_MISSING"), ("new", "WRONG_KEY")):
        assert f"{code}: cannot resume" in ctl("backup", path, *key(file), exit_code=1).stderr
        assert contents(staging) == staged
    taken = ctl.json("backup", path, "--resume", "--only", "default", "--no-compress", *key("old"))
    assert (taken["kept"], taken["pieces"], taken["per_shard"]) == (1, 2, [])
    finished = [Path(path).read_bytes()] if path != staging else contents(path).values()
    for data in (*staged.values(), *finished):
        assert not any(text in data for text in (b"secret", b"default", b"checksum", token.encode()))
    assert ctl.json("backup", "verify", path, *key("both"))["sound"]
    copy = f"copy-{len(path)}"
    for file, code in (("", "KEY_MISSING"), ("new", "WRONG_KEY")):
        assert code in ctl.error("backup", "verify", path, *key(file), exit_code=1)
        assert code in ctl.error("restore", path, "--as", copy, *key(file), exit_code=1)
    assert copy not in [row["name"] for row in ctl.json("keyspaces")]
    ctl("restore", path, "--as", copy, *key("both"))
    assert ctl("export", "-", "--keyspace", copy).stdout == ctl("export", "-").stdout


def test_a_backup_resumed_during_a_rotation_needs_only_the_new_key(ctl):
    interrupt_backup(ctl, "b", *key("old"))
    assert "encrypted with an earlier key" in ctl("backup", "b", "--resume", *key("both")).stderr
    ctl("backup", "verify", "b", *key("new"))


def test_plaintext_is_not_accepted_in_place_of_an_encrypted_backup(ctl):
    interrupt_backup(ctl, "b")
    assert "NOT_ENCRYPTED" in ctl("backup", "b", *key("old"), exit_code=1).stderr
    ctl("backup", "b")
    assert "NOT_ENCRYPTED" in ctl.error("restore", "b", *key("old"), exit_code=1)


def test_damage_is_named_and_compression_still_works(ctl):
    ctl("backup", "b", "--only", "default", *key("old"))
    piece = Path("b/piece-000001.kvb")
    stored = piece.read_bytes()
    assert len(stored) < len(DATA["a-secret-key"]) / 2
    for data, message in (
        (stored[:-1], "is truncated"),
        (stored[:-1] + bytes([stored[-1] ^ 1]), "was altered or renamed"),
        (Path("b", MANIFEST).read_bytes(), "was altered or renamed"),
        (b"".join(open_backup(Path("b"), KEYS).read(piece.name)), "is not encrypted"),
    ):
        piece.write_bytes(data)
        assert f"{piece.name} {message}" in ctl.error("restore", "b", "--as", "damaged", *key("old"), exit_code=1)


@pytest.mark.parametrize("file", ["", "missing", "."])
def test_an_unusable_key_file_never_means_no_encryption(ctl, file):
    assert "openssl rand -hex 32" in ctl("backup", "b", "--encryption-key-file", file, exit_code=2).stderr
    assert not Path("b").exists()
