"""Commit latency, and progress under contention."""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from functools import partial

from benchmarks.transactions.run import Run, milliseconds
from kvstore.client import Cas, Client, Compare, Put, Transaction

VALUE = bytes(100)
ACCOUNTS = [f"account/{number}" for number in range(10)]


async def _batch(kv: Client, revisions: dict[bytes, int]) -> None:
    done = await kv.batch([Cas(0, key, VALUE, revision) for key, revision in revisions.items()])
    revisions.update(dict.fromkeys(revisions, done.revision))


async def _txn(kv: Client, revisions: dict[bytes, int]) -> None:
    conditions = [Compare(key, "mod_revision", "==", revision) for key, revision in revisions.items()]
    done = await kv.txn(conditions, [Put(0, key, VALUE) for key in revisions])
    for key, revision in zip(revisions, done.results, strict=True):  # a failed condition has no results
        assert isinstance(revision, int)
        revisions[key] = revision


async def _without_results(kv: Client, keys: list[bytes]) -> None:
    conditions = [Compare(key, "lease", "==", 0) for key in keys]
    done = await kv.txn(conditions, [Put(0, key, VALUE) for key in keys], results=False)
    assert done.failed is None


async def latency(run: Run) -> None:
    async with run.keyspace(["m"]) as kv:
        kinds = [
            ("Batch", partial(_batch, kv, {b"a": 0, b"b": 0})),
            ("One-shard commit", partial(_txn, kv, {b"c": 0, b"d": 0})),
            ("Two-shard commit", partial(_txn, kv, {b"e": 0, b"z": 0})),
            ("Two-shard commit without results", partial(_without_results, kv, [b"g", b"y"])),
        ]
        for _ in range(run.sizes.rounds):
            samples: dict[str, list[float]] = {name: [] for name, _ in kinds}
            for _ in range(run.sizes.samples):
                for name, commit in kinds:
                    samples[name].append(await milliseconds(commit()))
                for key in ("y", "g"):  # keeps the cleanup of the two-shard commit out of the next batch's time
                    await kv.get(key)
                await kv.put("f", VALUE)
            medians = {name: statistics.median(times) for name, times in samples.items()}
            run.report.add("kvstore", {f"{name}, ms": median for name, median in medians.items()})
            run.report.add("kvstore", {f"{name} / batch": medians[name] / medians["Batch"] for name, _ in kinds[1:]})


async def hot_accounts(run: Run) -> None:
    attempts = 0

    async def transfer(accounts: list[str], txn: Transaction) -> None:
        nonlocal attempts
        attempts += 1
        for account, balance, amount in zip(accounts, await txn.get_many(accounts), (-1, 1), strict=True):
            txn.put(account, str(int(balance or 0) + amount))

    async def caller(rng: random.Random) -> tuple[int, float]:
        """Return the commits before the deadline, and the longest call. Later commits have less competition."""
        times = []
        while time.monotonic() < deadline:
            times.append(await milliseconds(kv.transact(partial(transfer, rng.sample(ACCOUNTS, 2)))))
        return len(times) - 1, max(times)

    async with run.keyspace([ACCOUNTS[5]]) as kv:
        deadline = time.monotonic() + run.sizes.hot_seconds
        results = await asyncio.gather(*(caller(random.Random(seed)) for seed in range(run.sizes.callers)))
        if total := sum([int(item.value) async for item in kv.scan()]):
            raise RuntimeError(f"the transfers changed the total by {total}")
    commits, longest = zip(*results, strict=True)
    figures = {
        f"Hot accounts, {len(commits)} callers: commits/s": sum(commits) / run.sizes.hot_seconds,
        "Hot accounts: attempts per commit": attempts / (sum(commits) + len(commits)),
        "Hot accounts: commits of the slowest caller": min(commits),
        "Hot accounts: longest transaction, ms": max(longest),
    }
    run.report.add("kvstore", figures)
