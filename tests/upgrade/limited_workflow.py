"""Starts runs that wait for one slot, by priority. Must run on every release since 0.4."""

from kvstore.workflows import Workflows, step, workflow

PRIORITIES = {"low": 0, "high": 9, "middle": 5}


@step(transactional=True)
async def next_turn(txn) -> int:
    txn.put("turns", str(turn := int(await txn.get("turns") or 0) + 1))
    return turn


@workflow(concurrency=1)
async def take_turn():
    return await next_turn()


async def start(kv):
    for name, priority in PRIORITIES.items():
        await Workflows(kv).start(take_turn, id=name, priority=priority)
