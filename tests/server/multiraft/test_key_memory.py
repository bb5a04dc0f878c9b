"""A leader refuses the new idempotency keys of a caller who holds too many, and replicas agree on those they hold."""

import asyncio
import os

import msgspec
import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import SESSION_WINDOW_MS
from kvstore.base.versions import ClusterVersion
from kvstore.operations import Incr, encode
from kvstore.server.multiraft.result_trim import KEPT_MS
from kvstore.server.replica import key_memory
from kvstore.server.replica.state_hash import StateHash
from kvstore.server.state.exactly_once import RESULT_DROPPED
from kvstore.server.state.maintenance import RULES_0_5, RULES_0_7
from kvstore.wire.stream import Mutate, Refused, Results
from tests.server.multiraft.upkeep import learn
from tests.server.replica.world import SHARD, World, simulated


def keyed(node, session):
    future = asyncio.get_running_loop().create_future()
    operations = msgspec.Raw(encode([Incr(1, b"count", 1)]))
    frame = Mutate(1, SHARD, 1, 10_000, session, 1, node.router.stamp_ms(), operations, fingerprint=b"count")
    node.service.mutate(frame, future.set_result)
    return future


def digest(node):
    state_hash = StateHash(node.replica.state, node.environment.state_store)
    while state_hash.digest is None:
        state_hash.step()
    state_hash.close()
    return state_hash.digest


@pytest.mark.slow
@simulated
async def test_a_node_without_room_refuses_new_keys_until_the_old_ones_expire():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_memory, "CALLER_BYTES_MIN", 100)
        async with World() as world:
            for node in world.nodes.values():
                learn(node)
                node.environment.memory.stored_results.total = 1_000
            leader, ids = await world.leader(), [os.urandom(16) for _ in range(30)]
            await asyncio.gather(*[keyed(leader, one) for one in ids])
            await asyncio.sleep(KEPT_MS / 1_000 + 10)
            refused = await keyed(leader, os.urandom(16))
            assert (refused.code, refused.reason, refused.definite) == (Code.OVERLOADED, "share_exceeded", True)
            assert leader.environment.metrics.idempotency_refusals == 1
            assert [(await keyed(leader, one)).results for one in ids] == [[RESULT_DROPPED]] * len(ids)
            assert (await leader.mutate(Incr(1, b"count", 0), session=os.urandom(16))).results[0].value == b"30"
            await asyncio.sleep(KEPT_MS / 1_000 + 10)
            index = leader.replica.state.applied_index
            await asyncio.sleep(10)
            assert leader.replica.state.applied_index == index, "trimming cannot free them, and must not go on"
            assert len({digest(node) for node in world.nodes.values()}) == 1
            await asyncio.sleep(1.1 * SESSION_WINDOW_MS / 1_000)
            assert type(await keyed(await world.leader(), os.urandom(16))) is Results


@pytest.mark.medium
@pytest.mark.parametrize(
    ("own", "others", "elsewhere", "is_refused"),
    [
        (20_000, 0, 0, False),
        (29_000, 0, 0, True),  # seven eighths of the shard's limit
        (1_000, 29_000, 0, False),  # another caller has reached that
        (10_000, 0, 10**10, True),  # the node is full
        (1, 10_000, 10**10, False),
    ],
)
@simulated
async def test_only_callers_who_hold_much_are_refused(own, others, elsewhere, is_refused):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_memory, "CALLER_BYTES_MIN", 1_000)
        patch.setattr(key_memory, "SHARD_BYTES_MAX", 260_000)
        async with World() as world:
            leader = await world.leader()
            state = leader.replica.state
            state.sessions.executed.add((b"%016d" % number, state.stamp) for number in range(own))
            state.sessions.executed.add((b"%016dbob" % number, state.stamp) for number in range(others))
            leader.environment.executed_bytes = elsewhere
            assert isinstance(await keyed(leader, b"a new key".ljust(16)), Refused) == is_refused


@pytest.mark.medium
@simulated
async def test_the_state_hash_covers_the_executed_keys():
    async with World() as world:
        leader = await world.leader()
        before = digest(leader)
        leader.replica.state.sessions.executed.add([(bytes(16), leader.replica.state.stamp)])
        assert digest(leader) != before


@pytest.mark.medium
@simulated
async def test_a_shard_is_activated_only_once_the_cluster_version_allows_it():
    async with World() as world:
        for node in world.nodes.values():
            node.environment.cluster_version = ClusterVersion("0.6.0")
            learn(node)
        leader = await world.leader()
        for version, rules in (("0.6.0", RULES_0_5), ("0.7.0", RULES_0_7)):
            leader.environment.cluster_version.learn(version)
            await keyed(leader, os.urandom(16))
            assert leader.replica.state.rules == rules
