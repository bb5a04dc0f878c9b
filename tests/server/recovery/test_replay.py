"""A replay shows the state that the log leads to, and leaves the store as it was."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from kvstore.base.limits import GIB
from kvstore.operations.leases import GrantLease
from kvstore.server.recovery.replay import replayed
from kvstore.server.state.command import Maintain, decode_entry, encode_payload
from kvstore.server.state.history import Settings
from kvstore.server.state.maintenance import RULES_NEWEST, Activate
from raft import Entry
from tests.server.state.machine import GROUP, PREFIX, STAMP, Machine, write
from tests.server.state.random_operations import KINDS, LEASE, random_operations
from tests.server.state.stores import flush, load
from tests.storage.backends import MemoryBackend, durable


def random_log(rng, kind):
    settings = Settings(1, *((0, 0) if kind == "no history" else (1 << 40, GIB)), True, kind == "etcd")
    commands = [Maintain.of(1, [Activate(settings, RULES_NEWEST)]), write(GrantLease(0, LEASE, 10**6), session=b"")]
    commands += [write(*random_operations(rng, kind, step, lifetimes=step > 60), session=b"") for step in range(80)]
    return [encode_payload(STAMP, [command]) for command in commands]


def apply(state, entries):
    for entry in entries:
        stamp, _, writes = decode_entry(entry.data)
        state.apply_entry(entry.index, entry.term, stamp, writes)


def records(store):
    return store.scan(PREFIX, PREFIX + b"l", limit=1_000, bytes_max=GIB)[0]


@pytest.mark.parametrize("kind", KINDS)
async def test_a_replay_equals_the_apply_and_is_undone(kind):
    backend = MemoryBackend(asyncio.get_running_loop())
    store = backend.state()
    await durable(lambda done: store.create_shard(GROUP, Machine().store.images[GROUP], done))
    state = load(store)
    first = state.applied_index + 1
    entries = [Entry(1, index, data=data) for index, data in enumerate(random_log(random.Random(1), kind), first)]
    log = SimpleNamespace(
        first_index=lambda: first,
        last_index=lambda: entries[-1].index,
        entries=lambda low, high, bytes_max: entries[low - first : high - first],
    )
    apply(state, entries[:30])
    await flush(store, state)
    before = records(store)

    with replayed(store, GROUP, log) as replay:
        shown = replay.revision, records(store)
    assert records(store) == before != shown[1]

    apply(state, entries[30:])
    assert shown == (state.revision, records(store))
    backend.close()
