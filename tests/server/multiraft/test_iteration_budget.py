"""One loop iteration applies a bounded number of operations, and nothing is lost, reordered or starved.

Simulated hosts have a tiny bound, and the tests count the operations around MultiRaftCore.apply.
"""

import asyncio
import itertools

import pytest

from kvstore.operations import DeleteRange, Found, Put, RangeDeleted
from kvstore.server.multiraft.core import Effects, MultiRaftCore
from kvstore.server.replica import apply as apply_module
from kvstore.server.replica import proposals as proposals_module
from kvstore.server.replica import read_path
from kvstore.wire.stream import Results
from tests.server.replica.world import FIRST_MORE, World, simulated

BOUND = 4
WRITES = 40


@pytest.fixture
def turns(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the number of operations applied in each iteration of any node, omitting iterations with none."""
    counted: list[int] = []
    apply = MultiRaftCore.apply

    def counting(core: MultiRaftCore, effects: Effects) -> None:
        before = core.environment.metrics.applies
        apply(core, effects)
        if done := core.environment.metrics.applies - before:
            counted.append(done)

    monkeypatch.setattr(MultiRaftCore, "apply", counting)
    monkeypatch.setattr(apply_module, "APPLIED_PER_ITERATION_MAX", BOUND)
    return counted


@simulated
async def test_work_beyond_the_budget_runs_in_later_iterations(
    turns: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposals_module, "ENTRY_OPERATIONS_MAX", 2)  # held writes would share an entry
    async with World() as world:
        leader = await world.leader()
        world.isolate(leader)
        world.network.heal()  # a partitioned node falls many entries behind at once
        writes = []
        for number in range(WRITES):
            writes.append(leader.mutate(Put(0, b"k%d" % number, b"v"), Put(0, b"last", b"%d" % number)))
            await asyncio.sleep(0)
            await asyncio.sleep(0)  # one entry per write
        read = leader.get(b"last")
        answers = await asyncio.gather(*writes)
        assert all(isinstance(answer, Results) for answer in answers)
        seen = await read
        assert isinstance(seen, Results)
        revisions = [answer.results[0] for answer in answers if isinstance(answer, Results)]
        assert revisions == sorted(revisions), "in their order"
        await world.until(
            lambda: len({node.replica.state.applied_index for node in world.nodes.values() if node.replica.state}) == 1
        )
        for node in world.nodes.values():
            assert node.replica.state is not None
            found = node.replica.state.get(b"last")
            assert isinstance(found, Found)
            assert found.value == b"%d" % (WRITES - 1)
            assert not node.environment.work.behind
    assert max(turns) < BOUND + 2, "one entry may go over the bound"
    assert turns.count(BOUND) > 3, "the bound was met"


@simulated
async def test_no_shard_is_starved(turns: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals_module, "ENTRY_OPERATIONS_MAX", 3)
    async with World(nodes=1, more=1) as world:
        (node,) = world.nodes.values()
        await world.until(lambda: all(one.is_leader for one in node.multiraft.core.replicas.values()))
        busy = [node.mutate(*[Put(0, b"k%d" % number, b"v") for number in range(3)]) for _ in range(60)]
        quiet = node.put(b"k", b"v", shard=FIRST_MORE)
        assert isinstance(await quiet, Results)
        assert sum(one.done() for one in busy) < 10, "one turn for others, not all that others have"
        assert all(isinstance(answer, Results) for answer in await asyncio.gather(*busy))


@simulated
async def test_a_turn_ends_when_its_time_is_over(turns: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    """The time limit applies even after few operations, since each may have to read from a slow disk."""
    monkeypatch.setattr(proposals_module, "ENTRY_OPERATIONS_MAX", 1)
    monkeypatch.setattr(apply_module, "APPLIED_PER_ITERATION_MAX", 1_000)
    ticks = itertools.count()
    async with World(nodes=1) as world:
        node = await world.leader()
        step = apply_module.APPLY_SECONDS_MAX / 5
        monkeypatch.setattr(node.environment.clock, "perf", lambda: next(ticks) * step)
        await asyncio.gather(*(node.put(b"k%02d" % number, b"v") for number in range(WRITES)))
    assert sum(turns) >= WRITES
    assert max(turns) <= 5


@simulated
async def test_a_range_counts_by_its_keys(turns: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals_module, "ENTRY_OPERATIONS_MAX", 1)
    async with World(nodes=1) as world:
        node = await world.leader()
        await asyncio.gather(*(node.put(b"k%02d" % number, b"v") for number in range(20)))
        turns.clear()
        deleting = [node.mutate(DeleteRange(0, b"k%d0" % tens, b"k%d9" % tens)) for tens in (0, 1)]
        answers = await asyncio.gather(*deleting)
        deleted = [answer.results[0] for answer in answers if isinstance(answer, Results)]
        assert [one.deleted for one in deleted if isinstance(one, RangeDeleted)] == [9, 9]
        assert turns == [1, 1], "both were committed at once"


@simulated
async def test_reads_that_take_long_are_answered_turn_by_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scans of many clients share a ReadIndex round, but each response is sent without waiting for the other scans."""
    monkeypatch.setattr(read_path, "SLICE_SECONDS", -1.0)
    async with World(nodes=1) as world:
        node = await world.leader()
        assert isinstance(await node.put(b"k", b"v"), Results)
        reads = [node.get(b"k") for _ in range(5)]
        answered = []
        while len(answered) < len(reads):
            await asyncio.sleep(0)
            done = sum(read.done() for read in reads)
            if done != (answered[-1] if answered else 0):
                answered.append(done)
        assert answered == [1, 2, 3, 4, 5]
        assert [read.result().results for read in reads] == [[Found(b"v", 1, 1, 1)]] * 5  # type: ignore[union-attr]
