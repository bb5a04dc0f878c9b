"""Changing many keys together leaves the same results, records, history and sessions as changing them one by one."""

import asyncio
import random

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import GIB
from kvstore.operations import (
    Batch,
    Cas,
    Compare,
    Put,
    Txn,
)
from kvstore.operations.etcd import NestedTxn, Remove, Update
from kvstore.operations.leases import GrantLease
from kvstore.server.state import change_limits
from kvstore.server.state.apply import Executor
from kvstore.server.state.command import DecodedWrite, Maintain
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_NEWEST, Activate
from kvstore.storage.inventory.blocks import END, STATE_LAYOUT
from kvstore.storage.inventory.reader import Reader
from kvstore.storage.state import flush_job, lookup
from tests.server.state.machine import GROUP, PREFIX, STAMP, Machine, descriptor, write
from tests.server.state.random_operations import KEYS, KINDS, LEASE, random_keys, random_operations
from tests.server.state.stores import flush, load
from tests.storage.backends import MemoryBackend, durable


async def trace(seed, kind):
    """The results and changes of a random log, and the file after each flush."""
    rng, backend, seen = random.Random(seed), MemoryBackend(asyncio.get_running_loop()), []
    store = backend.state()
    founded = Machine(shard=descriptor(b"" if kind == "etcd" else KEYS[2])).store.images[GROUP]
    await durable(lambda done: store.create_shard(GROUP, founded, done))
    state, seq = load(store), 0

    def apply(*commands):
        return state.apply_entry(state.applied_index + 1, 1, STAMP, list(map(DecodedWrite.decode, commands)))

    def frame(step):
        nonlocal seq
        operations = random_operations(rng, kind, state.revision, lifetimes=step > 40)
        seq -= rng.choice([0] * 9 + [3])  # a retry of the last few
        for one in operations:
            one.seq = seq = seq + rng.choice([1] * 99 + [0])
        return write(*operations, low=max(0, seq - 100))

    settings = Settings(1, *((0, 0) if kind == "no history" else (1 << 40, GIB)), True, kind == "etcd")
    apply(Maintain.of(1, [Activate(settings, RULES_NEWEST)]), write(GrantLease(0, LEASE, 10**6), session=b""))
    for step in range(120):
        frames, roll = [frame(step) for _ in range(rng.randint(1, 3))], rng.randrange(20)
        if roll == 0:
            with pytest.raises(DamagedRecord):
                apply(*frames, Maintain.of(1, ["unknown"]))
        elif roll == 1:
            state.observer = None if state.observer else seen.append
        elif roll == 2:
            seen.append(store.get_many([PREFIX + key for key in random_keys(rng)]))  # which fills the cache
        seen += [apply(*frames), store.count(PREFIX, PREFIX + b"l", limit=64).keys, state.image().history]
        if roll > 16 or step == 119:
            await flush(store, state)
            with Reader.begin(store._env, STATE_LAYOUT) as reader:  # it compares the records with the inventory
                seen.append(list(reader.pairs(b"", STATE_LAYOUT.commit_key)))
                assert [key for key, _ in reader.listed(b"", END)] == [key for key, _ in seen[-1]]
            live = store.scan(PREFIX, PREFIX + b"l", limit=1_000, bytes_max=GIB)[0]
            assert state.flushed_bytes == sum(len(key) + len(record.value) for key, record in live)
    backend.close()
    assert not backend.fatal
    return seen


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(3))
async def test_a_random_log_leaves_the_same_state(seed, kind, monkeypatch):
    monkeypatch.setattr(change_limits, "ENTRY_REPLACED_BYTES_MAX", 400)
    taken, write_many = [], Executor._write_many
    monkeypatch.setattr(Executor, "_write_many", lambda *args: taken.append(write_many(*args)) or taken[-1])
    together = await trace(seed, kind)
    assert taken.count(True) > (0 if kind == "no history" else 10) and False in taken
    monkeypatch.setattr(Executor, "many_keys", 1 << 30)
    monkeypatch.setattr(lookup, "TOGETHER_KEYS_MIN", 1 << 30)
    monkeypatch.setattr(flush_job, "ENCODED_KEYS_MAX", 1)
    monkeypatch.setattr(flush_job, "_fill_a_gap", lambda *_: False)
    assert together == await trace(seed, kind)


@pytest.mark.parametrize("count", [2, 20])
@pytest.mark.parametrize("shape", ["batch", "cas", "txn", "nested", "range"])
async def test_a_write_looks_each_key_up_once(shape, count, monkeypatch):
    backend, keys = MemoryBackend(asyncio.get_running_loop()), KEYS[:count]
    store, founded = backend.state(), Machine().store.images[GROUP]
    await durable(lambda done: store.create_shard(GROUP, founded, done))
    state, puts = load(store), [Put(0, key, b"v") for key in keys]

    def apply(command):
        return state.apply_entry(state.applied_index + 1, 1, STAMP, [DecodedWrite.decode(command)])[0]

    apply(Maintain.of(1, [Activate(Settings(1, 1 << 40, GIB, True, True), RULES_NEWEST)]))
    apply(write(*puts, session=b""))
    await flush(store, state)
    exist, revision, read = [Compare(key, "version", "==", 1) for key in keys], state.revision, []
    operation = {
        "batch": Batch(0, puts),
        "cas": Batch(0, [Cas(0, key, None, None, b"v") for key in keys]),
        "txn": Txn(0, exist, puts),
        "nested": NestedTxn(0, exist, [Update(key, b"") for key in keys]),
        "range": NestedTxn(0, [], [Remove(b"k", b"l")]),
    }[shape]
    decode = lookup.decode_data
    monkeypatch.setattr(lookup, "decode_data", lambda key, raw: read.append(key[-4:]) or decode(key, raw))
    apply(write(operation, session=b""))
    assert (state.revision, state.changes) == (revision + 1, count + 1)  # with the block of history
    assert read == ([] if shape == "range" else keys)  # a scan has read those
    backend.close()
