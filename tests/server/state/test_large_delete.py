"""A delete that spans several entries: against the model, and which operations proceed or wait meanwhile."""

import asyncio
import contextlib
import random
from itertools import count, takewhile

import pytest
from msgspec.structs import replace

from kvstore.base.errors import Code, DamagedRecord
from kvstore.base.limits import MIB
from kvstore.operations import Change, Failure, Found, Get, GetAt, Put, Restore, Scan, TimedPut
from kvstore.operations.etcd import Changed, CompactTo, Describe, NestedDone, NestedTxn, Range, Remove, Update
from kvstore.operations.leases import GrantLease, InspectLease, LeaseTtl, RenewLease, RevokeLease, home_key
from kvstore.server.state import large_delete, nested
from kvstore.server.state.change_limits import CHANGES_TOO_LARGE
from kvstore.server.state.command import Maintain
from kvstore.server.state.deletion import DELETING
from kvstore.server.state.locks import LOCKED
from kvstore.server.state.maintenance import Compact, Expire, ExpireLeases
from kvstore.storage.planes import TIMERS
from tests.server.state import deleting
from tests.server.state.deleting import (
    DOOMED,
    MORE,
    SETTINGS,
    WIPE,
    activated,
    changes_after,
    complete,
    filled,
    halfway,
)
from tests.server.state.etcd_model import KEYS, LEASES, Model, random_bounds, random_range, random_txn, ranged
from tests.server.state.etcd_shard import ALL, configured, read, read_all_parts, txn
from tests.server.state.machine import GROUP, OTHER, PREFIX, STAMP, Machine, write
from tests.server.state.stores import flush, load
from tests.storage.backends import LmdbBackend, MemoryBackend, durable
from tests.storage.planes import install

small_steps = deleting.small_steps


def summary(change):
    record, previous = change.record, change.previous
    return change.key, record and (record.value, record.version), previous and previous.value, change.previous_lease


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_random_transactions_match_the_model_across_flushes_and_restarts(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(nested, "SPREAD_KEYS", seed % 2)
    monkeypatch.setattr(large_delete, "STEP_KEYS", (1, 8, 12, 100)[seed])
    monkeypatch.setattr(large_delete, "STEP_BYTES", 610)
    rng, model, real, fake, spread = random.Random(seed), Model(), Machine(), activated(), 0
    loop = asyncio.get_running_loop()
    with contextlib.closing(LmdbBackend(loop, tmp_path) if seed == 1 else MemoryBackend(loop)) as backend:
        store = backend.state()
        await durable(lambda done: store.create_shard(GROUP, real.store.images[GROUP], done))
        real.state = load(store)
        activated(real)
        for seq in range(1, 80):
            operation = replace(random_txn(rng, model.revision), seq=seq)
            if seq % 2:
                leases = (0, *LEASES) if seed else (0,)
                operation = txn(*[Update(key, b"1", rng.choice(leases)) for key in rng.sample(KEYS, 9)], seq=seq)
            for branch in () if seq % 2 else (operation.then, operation.otherwise) * 2:
                branch.insert(rng.randint(0, len(branch)), Remove(*random_bounds(rng)))
            before, results = model.revision, real.do(operation)
            assert fake.do(operation) == results
            spread += results == [DELETING]
            while real.state.deletion is not None:
                assert real.do(operation) == fake.do(operation) == [DELETING]
                request = replace(random_range(rng, before), revision=rng.choice([0, before]))
                if read(real, request) is not LOCKED:
                    assert read_all_parts(real, request) == ranged(model.at[before], request, before)
                assert real.entry(MORE) == fake.entry(MORE)
                assert real.state.deletion == fake.state.deletion
                if rng.random() < 0.1:
                    store.freeze()
                    await durable(lambda done: store.write_frozen({GROUP: real.state.change()}, done))
                    real.state = load(store)
                    fake.reload()
            (result,) = real.do(operation)
            assert (None if type(result) is Failure else result) == model.run(operation)
            old, new = model.at[before], model.at[model.revision]
            assert sorted(map(summary, changes_after(real, before))) == [
                (key, then and (then.value, then.version), was and was.value, was.lease if was else 0)
                for key in sorted(KEYS)
                if (was := old.get(key)) != (then := new.get(key))
            ]
            for revision in (before, model.revision):
                request = replace(ALL, revision=revision)
                assert read_all_parts(real, request) == ranged(model.at[revision], request, model.revision)
            for lease in LEASES:
                listed = read(real, InspectLease(0, lease, 100)).keys
                assert sorted(listed) == sorted(key for key, one in new.items() if one.lease == lease)
    assert spread > 10


def test_whatever_could_take_a_revision_or_see_a_part_waits():
    machine = halfway(filled(lease=7))
    writes = [Put(0, b"a", b""), txn(Remove(b"x", b"y")), RevokeLease(0, 7), RevokeLease(0, 8), CompactTo(0, 2)]
    assert machine.plain(*writes) == [LOCKED] * len(writes)
    assert machine.entry(write(Put(1, b"z", b""), WIPE, session=OTHER)) == [[LOCKED, LOCKED]]
    reads = [ALL, Get(0, b"k00"), Scan(0, b"", b"", 5), GetAt(0, b"k00", 2), replace(ALL, revision=2), txn(ALL)]
    assert [read(machine, one) for one in (*reads, InspectLease(0, 7, 10))] == [LOCKED] * (len(reads) + 1)
    assert machine.plain(RenewLease(0, 7), GrantLease(0, 9, 5_000)) == [60_000, 5_000]
    assert machine.state.read(1, [Get(0, b"k19"), Get(0, b"a")]) == [LOCKED, Found(b"old", 2, 2, 1)]
    assert read(machine, LeaseTtl(0, 7)) > 0
    assert (read(machine, Describe(0)).revision, changes_after(machine, 2)) == (2, [])
    complete(machine)
    assert machine.do(WIPE) == [NestedDone(3, True, [Changed(3, 20)])]
    assert read(machine, InspectLease(0, 7, 10)).keys == [b"a"]


def test_expiry_waits_and_can_be_repeated():
    machine = filled(lease=7)
    machine.plain(TimedPut(0, b"b", b"", 5))
    home, timed = PREFIX + home_key(7), PREFIX + b"b"
    key_timer, lease_timer = machine.state.timers.get(timed), machine.state.leases.timers.get(home)
    expire = Maintain.of(1, [Expire(TIMERS, [(timed, key_timer.serial)]), ExpireLeases([(home, lease_timer.serial)])])
    halfway(machine).entry(expire)
    assert machine.state.revision == 3
    complete(machine)
    machine.entry(expire)
    assert [(one.key, one.revision) for one in changes_after(machine, 4)] == [(b"b", 5), (b"a", 6)]


def test_a_retry_does_not_delete_what_was_written_since():
    machine = halfway(filled())
    complete(machine)
    machine.plain(*[Put(0, key, b"new") for key in DOOMED])
    machine.reload()
    assert machine.do(WIPE) == [NestedDone(3, True, [Changed(3, 20)])]
    assert read(machine, ALL).count == 21


def test_a_result_that_has_expired_is_not_stored():
    machine = halfway(filled())
    machine.entry(MORE, stamp=STAMP + 700_000)
    complete(machine)
    assert (machine.state.answer_count, machine.do(WIPE)[0].code) == (0, Code.SESSION_EXPIRED)


def test_the_observer_hears_of_it_once_when_it_is_complete():
    machine, heard = filled(), []
    machine.state.observer = heard.append
    halfway(machine)
    assert heard == []
    complete(machine)
    assert heard == [None]
    assert changes_after(machine, 2) == [Change(key, 3, None, Found(b"old", 2, 2, 1)) for key in DOOMED]


@pytest.mark.parametrize("cause", ["full disk", "size", "index", "no history"])
def test_it_completes_without_history_if_that_has_no_room(cause, monkeypatch):
    settings = {"size": replace(SETTINGS, history_bytes=200), "no history": replace(SETTINGS, history_ms=0)}
    monkeypatch.setattr(large_delete, "PINNED_BYTES_MAX", 0)
    monkeypatch.setattr(large_delete, "INDEX_BYTES_MAX", 30 if cause == "index" else MIB)
    machine = halfway(filled(settings.get(cause, SETTINGS)))
    if cause == "full disk":
        machine.entry(Maintain.of(1, [Compact(2_000, 10)]))
    complete(machine)
    assert machine.do(WIPE) == [NestedDone(3, True, [Changed(3, 20)])]
    assert (changes_after(machine, 2).code, machine.state.image().history) == (Code.COMPACTED, ())


def test_a_recovery_raises_the_revision_afterwards():
    machine = halfway(filled())
    machine.plain(Restore(0, b"", 1_000, []))
    machine.reload()
    complete(machine)
    assert (machine.state.revision, len(changes_after(machine, 2))) == (1_000, 20)


@pytest.mark.parametrize("steps", [0, 5])
def test_a_failed_entry_changes_nothing(steps):
    machine, twin = filled(lease=7), filled(lease=7)
    entry = [write(WIPE), *[MORE] * 4 * steps, MORE]
    with pytest.raises(DamagedRecord):
        machine.entry(*entry, replace(MORE, operations=write(WIPE).operations))
    assert machine.dump() == twin.dump()
    assert machine.entry(*entry) == twin.entry(*entry)
    assert machine.dump() == twin.dump()


def test_a_refusal_comes_before_any_effect(monkeypatch):
    machine = filled()
    assert machine.do(txn(Remove(b"k", b"l"), Update(b"x", b"", 404)))[0].code == Code.NOT_FOUND
    monkeypatch.setattr(large_delete, "PREPARED_BYTES_MAX", 1_000)
    assert machine.do(txn(Remove(b"k", b"l"), Update(b"x", bytes(1_000)))) == [CHANGES_TOO_LARGE]
    assert (machine.state.deletion, read(machine, ALL).count) == (None, 21)


@pytest.mark.parametrize("kind", ["older rules", "no session", "previous", "many operations"])
def test_other_deletes_run_in_one_entry(kind):
    machine = configured() if kind == "older rules" else activated()
    machine.plain(txn(*[Update(key, b"old") for key in DOOMED]))
    others = [Range(0, b"a", b"b")] * (nested.SPREAD_OPERATIONS_MAX if kind == "many operations" else 0)
    operation = NestedTxn(1, [], [Remove(b"k", b"l", kind == "previous"), *others])
    (done,) = machine.plain(operation) if kind == "no session" else machine.do(operation)
    assert (done.results[0].count, read(machine, ALL).count) == (20, 0)


async def test_a_replica_from_a_snapshot_continues_it():
    loop, machine = asyncio.get_running_loop(), Machine()
    with contextlib.closing(MemoryBackend(loop)) as one, contextlib.closing(MemoryBackend(loop)) as other:
        source, target = one.state(), other.state()
        await durable(lambda done: source.create_shard(GROUP, machine.store.images[GROUP], done))
        machine.state = load(source)
        activated(machine).plain(txn(*[Update(key, b"old") for key in DOOMED]))
        await flush(source, halfway(machine).state)
        reader = source.open_snapshot(GROUP, machine.state.descriptor.start, machine.state.descriptor.end)
        await install(target, reader.header, list(takewhile(bool, map(reader.chunk, count()))))
        reader.close()
        machine.state = load(target)
        complete(machine)
        assert machine.do(WIPE) == [NestedDone(3, True, [Changed(3, 20)])]
        assert [one.key for one in changes_after(machine, 2)] == DOOMED
