"""Random writes of every kind on a single node, amid damage and crashes, give the results of a model."""

import asyncio
import random

import pytest

from kvstore.operations import (
    Batch,
    Cas,
    Compare,
    Delete,
    DeleteRange,
    Found,
    Get,
    Incr,
    Mismatch,
    Put,
    SetTtl,
    TimedPut,
    Txn,
)
from kvstore.operations.etcd import NestedTxn, PutAll, Remove, Update
from tests.server.multiraft.only_copy import BLIND, ETCD, LOST, NATIVE, only_copy
from tests.server.replica.world import simulated

KEYS = [b"a", b"b", b"c", b"c" * 600, b"c" * 600 + b"d", b"e", b"f"]


class Model:
    def __init__(self, revision, *, has_history):
        self.has_history = has_history
        self.records = {}
        self.damaged = set()
        self.revision = revision

    def get(self, key):
        return LOST if key in self.damaged else self.records.get(key)

    def apply(self, needed, condition, changes, retimed=None):
        """`changes` has values, None for a delete, or functions of the old record. Return whether it ran."""
        if self.damaged.intersection(needed):
            return LOST
        if not condition(self.records):
            return False
        changes = {key: value for key, value in changes.items() if value is not None or key in self.records}
        self.revision += bool(changes) or (self.has_history and retimed in self.records)
        for key, value in changes.items():
            old = self.records.pop(key, None)
            created, version = (old.create_revision, old.version) if old and key not in self.damaged else (0, 0)
            self.damaged.discard(key)
            if value is not None:
                new = value(old) if callable(value) else value
                self.records[key] = Found(new, self.revision, created or self.revision, version + 1)
        return True


def always(_):
    return True


def random_write(rng, model, *, etcd):
    """An operation, and the arguments of `Model.apply`."""
    key, other = rng.sample(KEYS, 2)
    low, high = sorted((key, other))
    value, cleared = b"%d" % rng.randrange(1_000), {one: None for one in KEYS if low <= one < high}
    seen = model.records.get(key, Found(b"", 0, 0, 0))
    revision, version = seen.mod_revision + (rng.random() < 0.2), seen.version

    def unchanged(records):
        return (records[key].mod_revision if key in records else 0) == revision

    def same_version(records):
        return (records[key].version if key in records else 0) == version

    writes = [
        (Put(0, key, value), [], always, {key: value}),
        (TimedPut(0, key, value, 3_600_000), [], always, {key: value}),
        (Delete(0, key), [], always, {key: None}),
        (DeleteRange(0, low, high), [], always, cleared),
        (Cas(0, key, value, revision), [key], unchanged, {key: value}),
        (Cas(0, key, None, revision), [key], unchanged, {key: None}),
        (Incr(0, key, 1), [key], always, {key: lambda old: b"%d" % (int(old.value if old else 0) + 1)}),
        (SetTtl(0, key, 3_600_000), [key], always, {}, key),  # history records the new TTL
        (Batch(0, [Put(0, key, value), Put(0, other, value)]), [], always, {key: value, other: value}),
        (Batch(0, [Put(0, key, value), Delete(0, other)]), [], always, {key: value, other: None}),
        (Batch(0, [Put(0, other, value), Cas(0, key, value, revision)]), [key], unchanged, {key: value, other: value}),
        (Batch(0, [Put(0, other, value), Get(0, key)]), [key], always, {other: value}),
        (Txn(0, [], [DeleteRange(0, low, high)]), [], always, cleared),
        (Txn(0, [Compare(key, "version", "==", version)], [Put(0, other, value)]), [key], same_version, {other: value}),
    ]
    condition = Compare(key, "mod_revision", "==", revision)
    etcd_writes = [
        (NestedTxn(0, [], [Update(key, value)]), [], always, {key: value}),
        (PutAll(0, [key, other], [value, value]), [], always, {key: value, other: value}),
        (NestedTxn(0, [], [Update(key, value, previous=True)]), [key], always, {key: value}),
        (NestedTxn(0, [condition], [Update(key, value)]), [key], unchanged, {key: value}),
        (NestedTxn(0, [condition], [Update(other, value)]), [key], unchanged, {other: value}),
        (NestedTxn(0, [], [Remove(low, high)]), [], always, cleared),
        (NestedTxn(0, [], [Remove(low, high, previous=True)]), list(cleared), always, cleared),
    ]
    return rng.choice(writes[:1] + (etcd_writes if etcd else writes))


def has_run(result):
    if result is LOST:
        return LOST
    return (
        type(result) is not Mismatch and getattr(result, "failed", None) is None and getattr(result, "succeeded", True)
    )


async def check(copy, model):
    assert {key: await copy.get(key) for key in KEYS} == {key: model.get(key) for key in KEYS}
    assert copy.node.replica.state.revision == model.revision


async def write_together(copy, rng, model, *, etcd):
    """Several callers' writes, which usually share an entry."""
    writes = [random_write(rng, model, etcd=etcd) for _ in range(rng.choice((1, 1, 4)))]
    results = await asyncio.gather(*[copy.write(write[0]) for write in writes])
    for (operation, *effect), (result,) in zip(writes, results, strict=True):
        assert has_run(result) == model.apply(*effect), operation


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("settings", [NATIVE, BLIND, ETCD], ids=["native", "blind", "etcd"])
@simulated
async def test_writes_follow_the_model_through_damage_and_crashes(settings, seed, monkeypatch):
    # Measuring a write's results would refuse it before the earlier writes of its entry, which the model cannot know.
    monkeypatch.setattr("kvstore.server.replica.large_results.LargeResults.reserve", lambda *arguments: arguments[-1])
    monkeypatch.setattr("kvstore.server.state.apply.Executor.many_keys", (8, 1)[seed % 2])
    monkeypatch.setattr("kvstore.storage.state.lookup.TOGETHER_KEYS_MIN", (8, 1)[seed % 2])
    rng = random.Random(seed)
    async with only_copy(settings, seed=seed) as copy:
        model = Model(copy.node.replica.state.revision, has_history=settings.retains)
        for _ in range(80):
            choice, intact = rng.random(), sorted(model.records.keys() - model.damaged)
            if choice < 0.2 and intact:
                await copy.flush()
                copy.damage(key := rng.choice(intact), rng.choice(("flipped", "checksum", "missing")))
                model.damaged.add(key)
            elif choice < 0.3:
                await copy.node.crash()
                if model.damaged and settings is not BLIND and rng.random() < 0.5:  # the replay can read it
                    copy.undamage(key := rng.choice(sorted(model.damaged)))
                    model.damaged.remove(key)
                assert not await copy.boot()
                await check(copy, model)
            elif choice < 0.35:
                await check(copy, model)
            else:
                await write_together(copy, rng, model, etcd=settings.etcd)
        await check(copy, model)
        await copy.write(*[Put(0, key, b"0") for key in sorted(model.damaged)], Put(0, b"last", b""))
        await copy.flush()
        async with copy.scrubbing() as health:
            await asyncio.sleep(5)
            assert not health.unrepaired() and not copy.node.replica.has_damage
        await copy.write(Put(0, b"last", b""))
        await copy.flush()
        assert not copy.node.replica.log.identity.losses
