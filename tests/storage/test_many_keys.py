"""Lookups of many keys verify each like a lookup of one, and a flush into an unused range needs no run."""

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.storage import records
from kvstore.storage.keys import DATA
from kvstore.storage.state import flush_job
from tests.storage.conformance.records import flush, key, record

KEYS = [key(number) for number in range(600)]
STORED = KEYS[100:500:2]  # in several blocks of the inventory
LOOKUPS = {
    "get_many": lambda store, keys: dict(zip(keys, store.get_many(keys), strict=True)),
    "find_many": lambda store, keys: store.find_many(keys, 1 << 30, {}),
}


async def filled(backend):
    store = backend.state()
    store.put_many({one: record(number + 1, 30) for number, one in enumerate(STORED)}, {})
    await flush(store)
    return store


def change_file(store, changes):
    """Without the inventory, and within the last transaction's commit record."""
    with store._work.transaction(paced=False) as txn:
        txn.changed = True
        for one, raw in changes.items():
            txn.txn.delete(DATA + one) if raw is None else txn.txn.put(DATA + one, raw)
    store._renew()


@pytest.mark.parametrize("lookup", LOOKUPS.values(), ids=LOOKUPS)
@pytest.mark.parametrize("keys", [KEYS, KEYS[::-7], KEYS[:50], KEYS[90:110] * 2])
async def test_they_find_what_single_lookups_find(backend, lookup, keys):
    store = await filled(backend)
    store.put_blind(KEYS[104], b"blind", 900)
    store.delete(KEYS[102])
    assert lookup(store, keys) == {one: store.get(one) for one in keys}


@pytest.mark.parametrize("lookup", LOOKUPS.values(), ids=LOOKUPS)
@pytest.mark.parametrize("damage", ["missing", "all missing", "stale", "unlisted", "flipped", "empty"])
async def test_they_report_a_damaged_key_only_if_it_is_asked_for(backend, lookup, damage):
    store, hit = await filled(backend), KEYS[300 + (damage == "unlisted")]
    other = records.encode_data(DATA + hit, record(999))
    flipped = b"\1" + records.encode_data(DATA + hit, store.get(KEYS[300]))[1:]
    raw = {"stale": other, "unlisted": other, "flipped": flipped, "empty": b""}.get(damage)
    change_file(store, dict.fromkeys(KEYS[290:310]) if damage == "all missing" else {hit: raw})
    with pytest.raises(DamagedRecord) as raised:
        lookup(store, KEYS[299:309])
    assert raised.value.data_key == hit
    assert set(lookup(store, KEYS[291:310:2] if damage != "unlisted" else KEYS[303:330:2]).values()) == {None}


async def test_a_write_reads_one_value_beyond_its_bound(backend):
    store = await filled(backend)
    size = len(store.get(STORED[0]).value)
    assert len(store.find_many(STORED, 20 * size, {})) == 21
    assert len(store.find_many(STORED, len(STORED) * size, {})) == len(STORED)


async def test_only_keys_among_stored_ones_go_through_the_run(backend, monkeypatch):
    through, add = [], flush_job._Run.add
    monkeypatch.setattr(flush_job._Run, "add", lambda run, keys, raws: through.extend(keys) or add(run, keys, raws))
    store = await filled(backend)
    assert not through
    store.put_many(dict.fromkeys(KEYS[101:200:2], record(900)), {})
    await flush(store)
    assert through == [DATA + one for one in KEYS[101:200:2]]
    assert store.count(KEYS[0], KEYS[-1], limit=10_000).keys == len(STORED) + 50
