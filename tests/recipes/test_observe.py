"""`observe`, and the dicts that it hands out."""

import asyncio
import copy
import os
import pickle
import random
from types import SimpleNamespace

import pytest

from kvstore.client import Compacted, Invalid, SyncClient, TooLarge, Watch
from kvstore.recipes import observe, prefix_copy
from kvstore.recipes.prefix_copy import PrefixCopy
from kvstore.server.service.watch.catch_up import CatchUp
from kvstore.testing import LocalCluster
from tests.workflows.simulated import simulated


def put(local, key, value):
    local[key] = SimpleNamespace(value=value)


@pytest.mark.parametrize("seed", range(5))
def test_dicts_match_a_model_and_never_change_while_held(seed):
    rng, local, staged, shown, held = random.Random(seed), PrefixCopy(10**6), {}, {}, []
    for _ in range(2_000):
        key, action = b"%d" % rng.randrange(12), rng.randrange(7)
        if action < 2:
            put(local, key, staged.setdefault(key, b"") if action else b"%d" % rng.randrange(3))
            staged[key] = local._staged[key]
        elif action == 2:
            local.pop(key, None)
            staged.pop(key, None)
        elif action == 3:
            assert local.commit() == (shown != staged)
            shown = dict(staged)
        elif action == 4:
            held.append((local.snapshot().items(), shown))
        elif action == 5:
            held = rng.sample(held, len(held) // 2)
        else:
            assert local.snapshot() == shown
        assert all(dict(items) == expected for items, expected in held)
    assert local._size == sum(len(key + value) + prefix_copy.KEY_OVERHEAD_BYTES for key, value in staged.items())


def test_a_dict_is_read_only_and_takes_str_keys():
    put(local := PrefixCopy(1_000), "é".encode(), b"1")
    local.commit()
    values = local.snapshot()
    assert (values["é"], values.get("é"), "é" in values, values.get("e", 0), "e" in values) == (
        b"1",
        b"1",
        True,
        0,
        False,
    )
    for missing in ("e", b"e"):
        with pytest.raises(KeyError):
            values[missing]
    for change in (values.clear, values.popitem, lambda: values.update(a=1), lambda: values.__setitem__(b"a", b"")):
        with pytest.raises(TypeError, match="read-only"):
            change()
    for duplicate in (values.copy(), copy.deepcopy(values), pickle.loads(pickle.dumps(values))):
        assert (type(duplicate), duplicate) == (dict, values)


@pytest.mark.medium
@simulated
async def test_updates_copy_nothing_and_an_unchanged_value_is_no_update(cluster, kv, _):
    await kv.put_many({f"p/{number}": "" for number in range(100)} | {"q": ""})
    with pytest.MonkeyPatch.context() as patch:
        made, plain = [], prefix_copy._Snapshot
        patch.setattr(prefix_copy, "_Snapshot", lambda values: made.append(None) or plain(values))
        async with observe(kv, "p/") as view:
            number = 0
            async for values in view:
                assert (len(values), values["p/0"]) == (100, b"%d" % number if number else b"")
                if (number := number + 1) == 20:
                    break
                await kv.put("p/1", "")
                await asyncio.sleep(0.1)
                await kv.put("p/0", str(number))
    assert len(made) == 2


@pytest.mark.medium
@simulated
async def test_a_commit_shows_whole_during_a_listing_a_compaction_and_an_outage(cluster, kv, _):
    await kv.put_many({f"p/m{number:03}": bytes(4_000) for number in range(300)})  # several pages between a and z
    plain, compact, seen = Watch.next, [], set()

    async def compacting(self, timeout=None):
        event = await plain(self, timeout)
        if event is not None and event.key == b"p/z" and compact:
            raise compact.pop()
        return event

    async def write():
        for number in range(10**6):
            await kv.batch().put("p/a", str(number)).put("p/z", str(number)).commit()

    async def read(view):
        async for values in view:
            assert values["p/a"] == values["p/z"]
            seen.add(len(values))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Watch, "next", compacting)
        await kv.batch().put("p/a", "").put("p/z", "").commit()
        writer = asyncio.create_task(write())
        async with observe(kv, "p/") as view:
            reader = asyncio.create_task(read(view))
            await asyncio.sleep(0.05)
            compact.append(Compacted())
            await kv.delete("p/m000")
            await view.wait_for(lambda values: len(values) == 301 and not compact)
            await asyncio.sleep(0.05)
            writer.cancel()
            await cluster.kill(await cluster.leader())
            await kv.batch().put("p/a", "last").put("p/z", "last").commit()
            await view.wait_for(lambda values: values["p/a"] == b"last")
        await reader
    assert seen == {301, 302}


@pytest.mark.medium
@simulated
async def test_a_listing_of_several_pages_is_shown_only_once_they_agree(cluster, kv, _):
    await cluster.split("p/zz")
    await kv.put_many({f"p/m{number:04}": bytes(300) for number in range(2_000)})

    plain = CatchUp._step

    async def slow(*arguments):
        await asyncio.sleep(0.05)
        await plain(*arguments)

    async def write():
        for number in range(10**6):
            await kv.batch().put("p/a", str(number)).put("p/z", str(number)).commit()
            await asyncio.sleep(0.02)

    writer = asyncio.create_task(write())
    await asyncio.sleep(0.1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CatchUp, "_step", slow)
        async with observe(kv, "p/") as view:
            assert view.current["p/a"] == view.current["p/z"]
    writer.cancel()


@pytest.mark.medium
@simulated
async def test_a_view_ends_at_its_bound(cluster, kv, _):
    async with observe(kv, "p/", max_bytes=1_000) as view:
        assert view.current == {}
        for key in "abc":
            await kv.batch().delete(f"p/{chr(ord(key) - 1)}").put(f"p/{key}", bytes(700)).commit()
            await view.wait_for(lambda values, key=key: f"p/{key}" in values)
        await kv.put("p/d", bytes(700))
        with pytest.raises(TooLarge, match="max_bytes"):
            await view.wait_for(lambda values: False)
    with pytest.raises(TooLarge):
        await observe(kv, "p/", max_bytes=1_000).__aenter__()
    with pytest.raises(Invalid):
        observe(kv, "p/", max_bytes=0)


@pytest.mark.medium
async def test_a_blocking_client_and_a_forked_process(monkeypatch):
    def main(address):
        with SyncClient(address) as kv, observe(kv, b"") as view:
            first = view.current
            kv.put("a", "1")
            assert (view.wait_for(bool, timeout=30), next(view), first) == ({b"a": b"1"}, {b"a": b"1"}, {})
            with monkeypatch.context() as patch:
                patch.setattr(view, "_opened_by", os.getpid() + 1)
                with pytest.raises(RuntimeError, match="before the fork"):
                    _ = view.current

    async with LocalCluster(1) as cluster:
        await asyncio.to_thread(main, cluster.endpoints[0])
