"""Damage to each file of an archive, and fuzzing of its readers."""

import hashlib
import itertools
import json
import random
from contextlib import suppress

import pytest
from msgspec.structs import replace

from jepsen.memory.bucket import MemoryStore
from kvstore.backup_format.frames import BackupDamaged, Kind, block_of, encode_frame
from kvstore.backups.archive import cuts, merge
from kvstore.backups.archive.catalog import Archive, NotRestorable
from kvstore.backups.archive.verify import Verification, verify
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.backup.encryption import KeyMismatch, Keys, WrongKey
from kvstore.backups.backup.piece_files import PieceFile
from kvstore.backups.backup.store import EncryptedStore
from kvstore.storage.records import seal
from kvstore.storage.state.chunks import decode_chunk, encode_chunk
from tests.backups.archive.handmade import STEP_MS
from tests.backups.archive.samples import build
from tests.backups.backup.pieces import NOW_MS, frames_of

KEYS = Keys([b"k" * 32])


def restored(store, number):
    archive = ArchiveView(store)
    chain = archive.resolve("shop", NOW_MS + number * STEP_MS)
    return list(merge.records(archive, chain)), merge.leases(archive, chain)


def damages(files, foreign):
    """(the names, one of which a problem must mention; the damaged files)"""
    for name, data in files.items():
        for changed in (b"", data[:-1], data[: len(data) // 2], data + b"x", foreign.get(name, b"foreign")):
            yield [name], files | {name: changed}
        for at in (0, len(data) // 2, len(data) - 1):
            yield [name], files | {name: data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]}
        if name != cuts.cut_name(cuts.CLUSTER, 2) and not name.startswith(("idle/", "bases/")):  # nothing lists these
            yield [name], {other: data for other, data in files.items() if other != name}
    for one, other in itertools.combinations(files, 2):
        yield [one, other], files | {one: files[other], other: files[one]}


@pytest.mark.parametrize("keys", [None, KEYS], ids=["plain", "encrypted"])
def test_any_damage_is_reported_and_never_restored(keys):
    memory, foreign = MemoryStore(), MemoryStore()
    store = EncryptedStore(memory, keys)
    build(store)
    build(EncryptedStore(foreign, keys), "a2")
    report = verify(Archive(store))
    assert (report.problems, report.series, report.cuts, report.pieces, report.unlisted) == ([], 1, 3, 5, 0)
    expected = {number: restored(store, number) for number in (1, 2, 3)}
    for names, files in damages(dict(memory.files), foreign.files):
        memory.files = files
        problems = verify(Archive(store)).problems
        assert any(name in problem for problem in problems for name in names), (names, problems)
        for number, right in expected.items():
            with suppress(BackupDamaged, KeyMismatch, NotRestorable):
                assert restored(store, number) == right, names


def test_a_wrong_key_is_not_reported_as_damage():
    memory = MemoryStore()
    build(EncryptedStore(memory, KEYS))
    with pytest.raises(WrongKey):
        verify(Archive(EncryptedStore(memory, Keys([b"x" * 32]))))


def test_foreign_names_are_problems_but_unfinished_pieces_are_not():
    store = MemoryStore()
    series = build(store).info.series
    store.files[cuts.piece_name(series, 4, "1" * 16, 0)] = b"the next cut's"
    assert (verify(Archive(store)).problems, verify(Archive(store)).unlisted) == ([], 1)
    store.files["notes.txt"] = store.files[f"cuts/{series}/{2:012}"] = b""
    assert [problem.endswith("is not part of an archive") for problem in verify(Archive(store)).problems] == [True] * 2


def test_an_increment_that_skips_revisions_is_reported():
    store = MemoryStore()
    build(store).add({b"k": b"v"}, since=4)
    (problem,) = verify(Archive(store)).problems
    assert "starts at revision 4, but the cut before it is at 3" in problem


def test_a_prune_during_verification_is_not_damage():
    store = MemoryStore()
    shop = build(store)

    def prune(records, _size):
        if records:
            store.files[cuts.floor_name(shop.info.series, 2)] = b""
            for piece in shop.cuts[0].pieces:
                store.delete(piece.file)

    assert Verification(store).run(prune).problems == []
    assert verify(Archive(store)).problems == []
    store.delete(cuts.base_name(shop.info.series, 2))
    assert verify(Archive(store)).problems == [f"{cuts.base_name(shop.info.series, 2)} is missing"]


ODD_VALUES = [None, True, -1, 0, 1, 2, 3, 2**32, 2**63, 10**30, 1.5, "", "base", "end", "../x", "AAAA", [], [[]], {}]


def places(node):
    for key in node if isinstance(node, dict) else range(len(node)) if isinstance(node, list) else ():
        yield node, key
        yield from places(node[key])


@pytest.mark.parametrize("seed", range(4))
def test_fuzzed_manifests_with_valid_checksums_raise_only_typed_errors(seed):
    rng, store = random.Random(seed), MemoryStore()
    build(store)
    files, reported = store.files, 0
    for _ in range(150):
        name = rng.choice([name for name in files if name.endswith(".json")])
        document = json.loads(files[name])
        del document["checksum"]
        node, key = rng.choice(list(places(document)))
        if rng.random() < 0.2:
            del node[key]
        else:
            node[key] = rng.choice(ODD_VALUES)
        body = json.dumps(document).encode()
        store.files = files | {name: b'{"checksum":"%s",%s' % (hashlib.sha256(body).hexdigest().encode(), body[1:])}
        reported += bool(verify(Archive(store)).problems)
        for number in (1, 2, 3):
            with suppress(BackupDamaged, NotRestorable):
                restored(store, number)
    assert reported > 100


def mutated(rng, data):
    at = rng.randrange(len(data) + 1)
    return data[:at] + rng.randbytes(rng.randrange(3)) + data[at + rng.randrange(3) :]


def mutated_frame(rng, frame):
    """Its checksums are valid down to a random depth, so that the inner decoders are reached."""
    if frame.kind not in (Kind.BLOCK, Kind.COMPRESSED) or rng.random() < 0.2:
        return encode_frame(frame.kind if rng.random() < 0.8 else rng.choice(list(Kind)), mutated(rng, frame.body))
    chunk = decode_chunk(block_of(frame))
    pairs = chunk.pairs() or [(b"k", b"")]
    at = rng.randrange(len(pairs))
    key = mutated(rng, pairs[at][0]) if rng.random() < 0.5 else pairs[at][0]
    pairs[at] = key, rng.choice([b"", seal(key, rng.randbytes(rng.randrange(30))), rng.randbytes(30)])
    return encode_frame(Kind.BLOCK, encode_chunk(chunk.group, chunk.number, pairs, last=chunk.last))


@pytest.mark.parametrize("seed", range(4))
def test_fuzzed_increments_yield_only_valid_keys_and_end_in_a_typed_error(seed):
    rng, store = random.Random(seed), MemoryStore()
    shop = build(store)
    files = store.files
    for _ in range(400):
        cut = rng.choice(shop.cuts[1:])
        (piece,) = cut.pieces
        frames = frames_of(files[piece.file])
        parts = [encode_frame(frame.kind, frame.body) for frame in frames]
        at = rng.randrange(len(parts))
        parts[at] = rng.choice([b"", parts[at] * 2, rng.choice(parts), *[mutated_frame(rng, frames[at])] * 5])
        if (data := b"".join(parts)) == files[piece.file]:
            continue
        store.files = files | {piece.file: data}
        with pytest.raises(BackupDamaged, match=piece.file):
            PieceFile(store, replace(piece, file_bytes=len(data))).check()
        forged = replace(piece, file_bytes=len(data), sha256=hashlib.sha256(data).hexdigest())
        with suppress(BackupDamaged):
            keys = [one.key for one in merge.records(Archive(store), [shop.cuts[0], replace(cut, pieces=(forged,))])]
            assert keys == sorted(set(keys))
