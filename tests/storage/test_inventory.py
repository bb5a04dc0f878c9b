"""Every read agrees with a dict or raises, whichever stored records vanish, reappear or go back to an older value."""

import asyncio
import random
from functools import partial

import pytest

from jepsen.memory.environment import MemoryEnvironment
from kvstore.base.errors import DamagedRecord
from kvstore.base.shards import keyspace_range
from kvstore.storage import records
from kvstore.storage.errors import DirectoryLost, FileDamaged
from kvstore.storage.inventory import blocks
from kvstore.storage.inventory.audit import TransactionSource, audit, audit_all
from kvstore.storage.inventory.blocks import END, LOG_LAYOUT, STATE_LAYOUT, Block
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.inventory.salvage import salvage
from kvstore.storage.inventory.writer import Writer, open_inventory
from kvstore.storage.keys import DATA, LogKind, image_key, log_key, session_prefix
from kvstore.storage.planes import HISTORY, HISTORY_END, PLANES, block_key
from kvstore.storage.protocol import LogWrite, Record, ReplicaIdentity
from kvstore.storage.state.long_keys import locate
from raft.types import HardState
from tests.storage.backends import MemoryBackend, durable, entries, record_count
from tests.storage.damage import set_stored
from tests.storage.planes import changes, flush, install, take_snapshot

START, STOP = keyspace_range(2)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(blocks, "BLOCK_BYTES_MAX", 300)
    monkeypatch.setattr("kvstore.storage.inventory.writer.OPEN_BLOCKS_MAX", 3)
    monkeypatch.setattr("kvstore.storage.inventory.writer.OPEN_KEYS_MAX", 70)


@pytest.fixture
async def memory():
    backend = MemoryBackend(asyncio.get_running_loop())
    yield backend
    backend.close()


def random_key(rng):
    if rng.random() < 0.1:  # at the longest bound, and links beside it
        return b"d" + b"L" * 508 + bytes([rng.randrange(40)]) + rng.choice((b"", b"\0"))
    return rng.choice((b"d", b"d", b"s")) + b"%03d" % rng.randrange(600)


def change(env, model, rng, count):
    deletes = rng.choice((0.1, 0.3, 0.95))
    with Writer.transaction(env, STATE_LAYOUT) as writer:
        keys = [random_key(rng) for _ in range(count)]
        for key in sorted(keys) if rng.random() < 0.5 else keys:
            assert writer.get(key) == model.get(key)
            if rng.random() < deletes:
                writer.delete(key)
                model.pop(key, None)
            else:
                model[key] = b"" if len(key) > 510 else records.seal(key, rng.randbytes(rng.randrange(20)))
                writer.put(key, model[key])


def filled(rng, rounds=6):
    env, model, earlier = MemoryEnvironment(), {}, []
    open_inventory(env, STATE_LAYOUT, shared=False, list_all=False)
    for _ in range(rounds):
        earlier.append(dict(env.current.data))
        change(env, model, rng, rng.choice((5, 400, 900)))
    return env, model, earlier


def reads(reader, model, rng, extra=()):
    """Pairs of a read and its right result."""
    pairs = sorted(model.items())
    for key in [*extra, *(random_key(rng) for _ in range(30))]:
        yield partial(reader.get, key), model.get(key)
        yield partial(reader.has, key), key in model
    ranges = [(b"", b"y"), *((key, key + b"\0") for key in extra if len(key) < 511)]
    for low, high in [*ranges, *(sorted((random_key(rng), random_key(rng))) for _ in range(12))]:
        inside, limit = [pair for pair in pairs if low <= pair[0] < high], rng.choice((1, 7, 10_000))
        for reverse in (False, True):
            steps = reader.steps(low, high, reverse=reverse, limit=limit)
            yield partial(sum, steps, []), sorted(inside, reverse=reverse)[:limit]
        yield partial(sum, reader.keys(low, high, limit), []), [key for key, _ in inside[:limit]]


def faults(env):
    with Reader.begin(env, STATE_LAYOUT) as reader:
        return dict(audit_all(TransactionSource(reader), STATE_LAYOUT, reader.listed_to))


@pytest.mark.parametrize("seed", range(8))
def test_reads_match_a_dict(seed):
    rng = random.Random(seed)
    env, model, _ = filled(rng, rounds=0)
    for _ in range(8):
        change(env, model, rng, rng.choice((3, 300, 900)))
        with Reader.begin(env, STATE_LAYOUT) as reader:
            for read, expected in reads(reader, model, rng):
                assert read() == expected
        assert not faults(env)
    with Writer.transaction(env, STATE_LAYOUT) as writer:
        for key in model:
            writer.delete(key)
    assert len(env.current.keys) == 2, "empty blocks are merged"


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(60))
def test_a_stale_page_gives_no_wrong_answer_and_is_found(seed):
    """A few adjacent keys, which may be the inventory's own, are as they were earlier, or are gone."""
    rng = random.Random(seed)
    env, model, earlier = filled(rng)
    changed = []
    while not changed:
        old = rng.choice(earlier)
        keys = sorted({*env.current.data, *old})
        keys = [key for key in keys if key >= b"y"] if rng.random() < 0.4 else keys
        first = rng.randrange(len(keys))
        changed = [key for key in keys[first : first + rng.choice((1, 5))] if old.get(key) != env.current.data.get(key)]
    for key in changed:
        set_stored(env, key, old.get(key))
    try:
        with Reader.begin(env, STATE_LAYOUT) as reader:
            for read, expected in reads(reader, model, rng, [key for key in changed if key < b"y"]):
                try:
                    assert read() == expected
                except DamagedRecord:
                    pass
        found = faults(env)
    except FileDamaged:
        assert changed[-1] >= b"y"
    else:
        assert set(found) == set(changed) or changed[-1] >= b"y"
    if STATE_LAYOUT.commit_key in changed:
        return
    copy = MemoryEnvironment()
    with Reader.begin(env, STATE_LAYOUT) as reader:
        lost = salvage(TransactionSource(reader), lambda _: (), copy, STATE_LAYOUT, END)
    lost_keys = faults(copy)
    assert lost == len(lost_keys)
    with Reader.begin(copy, STATE_LAYOUT) as reader:
        for key in {*model, *old} - {key for key in old if key >= b"y"}:
            if key in lost_keys:
                with pytest.raises(DamagedRecord):
                    reader.get(key)
            else:
                assert reader.get(key) == model.get(key)


def test_an_audit_in_steps_covers_every_record_once():
    rng = random.Random(1)
    env, model, _ = filled(rng)
    lost = rng.sample(sorted(model), 20)
    for key in lost:
        set_stored(env, key, None)
    found, position, steps = [], b"", 0
    with Reader.begin(env, STATE_LAYOUT) as reader:
        while position < END:
            result = audit(TransactionSource(reader), STATE_LAYOUT, END, position, bytes_max=50)
            found, position, steps = [*found, *result.faults], result.end, steps + 1
    assert found == sorted(lost) and steps > 20


@pytest.mark.parametrize("seed", range(4))
def test_the_records_of_an_earlier_release_are_listed_in_steps_between_writes(seed):
    rng = random.Random(seed)
    env, model, _ = filled(rng)
    with env.begin(write=True) as txn:  # an earlier release, which leaves the inventory as it is
        txn.put(b"d-old", model.setdefault(b"d-old", records.seal(b"d-old", b"")))
    with pytest.raises(FileDamaged):
        open_inventory(env, STATE_LAYOUT, shared=False, list_all=False)
    open_inventory(env, STATE_LAYOUT, shared=True, list_all=False)
    for end in [*sorted({random_key(rng)[:510] for _ in range(6)}), END]:
        change(env, model, rng, 200)
        with Reader.begin(env, STATE_LAYOUT) as reader:
            assert reader.listed_to < end
            for read, expected in reads(reader, model, rng):
                assert read() == expected
        assert not faults(env)
        with Writer.transaction(env, STATE_LAYOUT) as writer:
            writer.list_stored(writer.listed_to, end)
    open_inventory(env, STATE_LAYOUT, shared=True, list_all=False)
    with Reader.begin(env, STATE_LAYOUT) as reader:
        assert [key for key, _ in reader.listed(b"", END)] == sorted(model)


def test_any_bytes_are_a_block_or_file_damage():
    rng = random.Random(1)
    ((key, raw),) = Block(b"a", b"b", [b"a1"], bytes(4), bytes(4)).encode(STATE_LAYOUT)
    refused = 0
    for _ in range(2_000):
        body = bytearray(raw[: rng.randrange(len(raw))])
        for _ in range(rng.randrange(3) if body else 0):
            body[rng.randrange(len(body))] = rng.randrange(256)
        try:
            Block.decode(STATE_LAYOUT, key, records.seal(key, bytes(body)))
        except FileDamaged:
            refused += 1
    assert refused > 1_000


# -- the stores

KEYS = {
    "data": START + b"k",
    "long": START + b"k" * 2_000,
    **{f"plane {plane.hex()}": plane + START + b"k" for plane in PLANES},
    "history": block_key(2, 5),
}


async def shard_with(store, key):
    """Flush the key twice, with a session. Return what the file held after the first flush."""
    for revision in (1, 2):
        earlier = dict(store._env.current.data)
        store.put(key, Record(b"v%d" % revision, revision, 1, revision))
        store.freeze()
        change = changes({2: ((2, 0, 9),)})
        change[2].sessions = {b"session": b"answers%d" % revision}
        await durable(partial(store.write_frozen, change))
    return earlier


@pytest.mark.parametrize("harm", ["vanishes", "goes back"])
@pytest.mark.parametrize("kind", KEYS)
async def test_no_read_or_copy_hides_a_lost_record_and_a_snapshot_repairs_it(memory, kind, harm):
    store, key = memory.state(), KEYS[kind]
    earlier = await shard_with(store, key)
    header, chunks = take_snapshot(store, 2)
    stored = locate(DATA + key)
    set_stored(store._env, stored, None if harm == "vanishes" else earlier[stored])
    low, high = (HISTORY, HISTORY_END) if kind == "history" else (key, key + b"\0")
    scan = partial(store.scan, low, high, limit=10, bytes_max=1 << 20)
    attempts = [
        partial(store.get, key),
        partial(store.get_many, [key]),
        partial(store.overwrite, key, b"v", 3),
        scan,
        partial(scan, reverse=True),
        partial(take_snapshot, store, 2),
        lambda: list(store.open_view(header, [(low, high)])),
    ]
    if harm == "vanishes":
        attempts += [partial(store.exists, key), partial(store.count, low, high, limit=10)]
    for attempt in attempts:
        with pytest.raises(DamagedRecord):
            attempt()
    await install(store, header, chunks)
    assert store.get(key).value == b"v2" and not faults(store._env) and not memory.fatal


async def test_a_lost_session_is_noticed(memory):
    store = memory.state()
    await shard_with(store, KEYS["data"])
    set_stored(store._env, session_prefix(2) + b"session", None)
    for attempt in (store.sessions, partial(store.some_sessions, after=b"", count=9), partial(take_snapshot, store)):
        with pytest.raises(DamagedRecord):
            attempt(2)


async def test_a_deleted_record_that_returns_is_not_served_and_can_be_destroyed(memory):
    store, key = memory.state(), KEYS["data"]
    earlier = await shard_with(store, key)
    store.delete(key)
    await flush(store, {2: ()})
    set_stored(store._env, DATA + key, earlier[DATA + key])
    for attempt in (partial(store.get, key), partial(store.count, START, STOP, limit=9), partial(store.exists, key)):
        with pytest.raises(DamagedRecord):
            attempt()
    await durable(partial(store.destroy_shard, 2, START, STOP))
    assert record_count(store) == 0


@pytest.mark.parametrize("kind", ["data", "long"])
async def test_a_flush_leaves_no_damaged_record_that_could_come_back_and_hide_its_write(memory, kind):
    store, key = memory.state(), KEYS[kind]
    await shard_with(store, key)
    stored = locate(DATA + key)
    before = store._env.current.data[stored]
    store.put_blind(key, b"new", 3)
    set_stored(store._env, stored, None)
    await flush(store, {2: ()})
    assert store.take_damaged() == [key]
    assert list(faults(store._env)) == [stored]
    set_stored(store._env, stored, before)
    with pytest.raises(DamagedRecord):
        store.get(key)


async def test_a_lost_image_loses_the_directory(memory):
    await shard_with(memory.state(), KEYS["data"])
    memory.crash()
    set_stored(memory.disk.state_env, image_key(2), None)
    with pytest.raises(DirectoryLost):
        memory.state()
    with pytest.raises(DirectoryLost):
        memory.disk.repair()


async def stopped_log(memory, *writes):
    store = memory.log()
    for write in writes:
        await durable(partial(store.submit, [write]))
    memory.close()
    return dict(memory.disk.log_env.current.data)


@pytest.mark.parametrize("kind", [LogKind.HARD_STATE, LogKind.REPLICA_IDENTITY, LogKind.START, None])
async def test_a_vote_is_never_forgotten_in_silence(memory, kind):
    first = LogWrite(7, identity=ReplicaIdentity(3), reset=(5, 1), hard_state=HardState(1, 2, 5))
    earlier = await stopped_log(memory, first)
    await stopped_log(memory, LogWrite(7, hard_state=HardState(2, 3, 5)))
    key = log_key(7, kind or LogKind.HARD_STATE)
    set_stored(memory.disk.log_env, key, None if kind else earlier[key])
    with pytest.raises(DirectoryLost):
        memory.log().open_group(7, verify_from=0)


@pytest.mark.parametrize(("index", "last", "damaged_at"), [(20, 19, 20), (12, 11, 20), (5, 20, 0)])
async def test_an_entry_that_vanishes_suspends_the_vote_unless_it_is_flushed(memory, index, last, damaged_at):
    await stopped_log(memory, LogWrite(7, identity=ReplicaIdentity(3), entries=entries(1, 20)))
    set_stored(memory.disk.log_env, log_key(7, LogKind.ENTRY, index), None)
    log = memory.log().open_group(7, verify_from=10)
    assert (log.last_index(), log.identity.damaged_at) == (last, damaged_at)
    if index < last:
        with pytest.raises(DamagedRecord) as caught:
            log.entries(low=1, high=10, bytes_max=1 << 20)
        assert caught.value.file == LOG_LAYOUT.file
