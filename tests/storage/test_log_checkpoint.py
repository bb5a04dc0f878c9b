"""Moving journaled writes into LMDB: merging does not change the result, and the groups share one cache budget."""

import asyncio
import random
from unittest import mock

import pytest

from jepsen.memory.environment import MemoryEnvironment
from kvstore.base.limits import MIB
from kvstore.storage import records
from kvstore.storage.inventory.blocks import LOG_LAYOUT
from kvstore.storage.inventory.writer import Writer, open_inventory
from kvstore.storage.keys import LogKind, log_key
from kvstore.storage.log.group_log import GroupLogView
from kvstore.storage.log.writes import GroupWrite, apply_all
from kvstore.storage.protocol import LogWrite, ReplicaIdentity
from raft.types import Entry, EntryKind, HardState
from tests.storage.backends import MemoryBackend, durable, entries, stored


def random_write(rng: random.Random, log: GroupLogView, term: int) -> LogWrite:
    group, first, last = log.group, log.first_index(), log.last_index()
    state = rng.choice((None, HardState(term, 1, 0)))
    if rng.random() < 0.75:
        return LogWrite(group, entries=entries(last + 1, rng.choice((0, 1, 1, 20)), term=term), hard_state=state)
    return rng.choice(
        (
            LogWrite(group, entries=entries(rng.randint(first, last + 1), rng.choice((1, 30)), term=term)),
            LogWrite(group, compact_to=rng.randint(0, last), hard_state=state),
            LogWrite(group, reset=(rng.randint(1, last + 5), term)),
            LogWrite(group, identity=ReplicaIdentity(term), destroy=rng.random() < 0.5),
        )
    )


def contents(batches: list[list[GroupWrite]]) -> tuple[dict, dict]:
    env, sweeps = MemoryEnvironment(), {}
    open_inventory(env, LOG_LAYOUT, shared=False, list_all=True)
    for batch in batches:
        with Writer.transaction(env, LOG_LAYOUT) as txn:
            apply_all(txn, batch, sweeps, lambda: None)
    return {key: raw for key, raw in env.current.data.items() if not LOG_LAYOUT.owns(key)}, sweeps


@pytest.mark.parametrize("seed", range(20))
def test_merged_writes_store_the_same_as_single_ones(seed: int) -> None:
    rng = random.Random(seed)
    logs = [GroupLogView(group, mock.Mock()) for group in (1, 2, 3)]
    writes = [log.apply(random_write(rng, log, term)) for term, log in enumerate(rng.choices(logs, k=80), 1)]
    merged = contents([writes])
    with mock.patch("kvstore.storage.log.writes._merge_appends", lambda _, own: own):
        assert contents([[write] for write in writes]) == merged


def test_an_entry_has_the_documented_layout() -> None:
    expected = records.seal(log_key(7, LogKind.ENTRY, 9), (3).to_bytes(8, "big") + b"\0data")
    assert records.encode_entry(7, Entry(3, 9, EntryKind.NORMAL, b"data")) == expected


async def test_groups_share_the_cache_budget() -> None:
    store = MemoryBackend(asyncio.get_running_loop()).log(cache_bytes_max=10_000)
    groups, written = range(1, 9), entries(1, 50)
    await durable(lambda done: store.submit([LogWrite(group, entries=written) for group in groups], done))
    await stored(store)
    logs = [store.open_group(group, verify_from=0) for group in groups]
    assert 0 < sum(log._cache_bytes for log in logs) <= 10_000
    assert all(log.entries(low=1, high=51, bytes_max=MIB) == written for log in logs)
    store.close()
