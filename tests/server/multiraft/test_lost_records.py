"""A shard's only copy applies entries that meet damage: across crashes, with learners, TTLs, leases and history."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from kvstore.base.errors import Code, DamagedRecord
from kvstore.operations import (
    Cas,
    Compare,
    Delete,
    DeleteRange,
    Found,
    GetAt,
    Incr,
    Put,
    ReadChanges,
    TimedPut,
    Txn,
)
from kvstore.operations.etcd import NestedTxn, Remove
from kvstore.operations.leases import GrantLease, RenewLease, RevokeLease, home_key
from kvstore.server.multiraft.damage.scrub import Scrubber
from kvstore.server.placement.execution.replica_change import ReplicaChange
from kvstore.server.replica import losses
from kvstore.server.state.lease_records import entry_key
from kvstore.storage.keys import session_prefix
from kvstore.storage.planes import KEY_LEASES, LEASE_TIMERS, LEASES, TIMERS
from kvstore.storage.protocol import LogWrite, nobody_waits
from tests.server.multiraft.only_copy import BLIND, ETCD, LOST, NATIVE, only_copy
from tests.server.replica.locks import commit, lock
from tests.server.replica.splits import PREFIX
from tests.server.replica.world import SHARD, simulated
from tests.server.state.commands import attach

pytestmark = pytest.mark.medium

LEASE = 7
HEALS = [Put(0, b"k", b"new"), Delete(0, b"k"), DeleteRange(0, b"j", b"l")]


async def fill(copy, *more):
    """Store the keys "k", at version 2, and "other"."""
    await copy.write(Put(0, b"k", b"0"), Put(0, b"k", b"1"), Put(0, b"other", b"v"), *more)
    await copy.flush()


def stall_flushes(copy):
    copy.node.disk.stalled.append(copy.node.disk.state_env)


async def crash(copy):
    await copy.node.crash()
    copy.node.disk.stalled.clear()


async def everything(copy):
    return await copy.get(b"k"), await copy.get(b"other"), copy.node.replica.state.revision


def name(value):
    return type(value).__name__


@pytest.mark.parametrize("write", [*HEALS, Cas(0, b"k", b"new", None, b"1")], ids=name)
@simulated
async def test_a_replay_has_the_acknowledged_outcome_although_the_record_is_readable_again(write):
    async with only_copy() as copy:
        await fill(copy)
        copy.damage(b"k")
        stall_flushes(copy)
        (result,) = await copy.write(write)
        await copy.write(Put(0, b"other", b"later"))
        expected = await everything(copy)
        await crash(copy)
        copy.undamage(b"k")
        assert not await copy.boot()
        if result is LOST:
            expected = Found(b"1", 2, 1, 2), *expected[1:]
        assert await everything(copy) == expected


@simulated
async def test_a_write_is_not_applied_before_the_loss_is_durable():
    async with only_copy() as copy:
        await fill(copy)
        copy.damage(b"k")
        node, submit, waiting = copy.node, copy.node.log.submit, []
        node.log.submit = lambda writes, done: submit(
            writes, (lambda: waiting.append(done)) if any(one.identity for one in writes) else done
        )
        answer = node.mutate(HEALS[0])
        await asyncio.sleep(1)
        assert not answer.done() and node.replica.state.revision == 3
        waiting.pop()()
        assert (await answer).results == [4]


@simulated
async def test_a_write_that_follows_a_passing_error_is_replayed_with_the_record():
    async with only_copy() as copy:
        await fill(copy)
        copy.damage(b"k")
        stall_flushes(copy)
        cas = Cas(0, b"k", b"new", None, b"1")
        assert await copy.write(cas) == [LOST]
        copy.undamage(b"k")
        assert await copy.write(cas) == [4]
        await crash(copy)
        assert not await copy.boot()
        assert await copy.get(b"k") == Found(b"new", 4, 1, 3)


@pytest.mark.parametrize("write", [HEALS[0], Cas(0, b"k", b"new", None, b"1")], ids=name)
@simulated
async def test_a_crash_at_any_moment_of_a_write_leaves_the_shard_running(write):
    async with only_copy() as copy:
        for delay_ms in (0, 1, 2, 3, 5, 10, 20, 22, 25, 40):
            await fill(copy)
            copy.damage(b"k")
            if type(write) is Cas:
                assert await copy.write(write) == [LOST]
            answer = copy.node.mutate(write)
            await asyncio.sleep(delay_ms / 1_000)
            is_acknowledged = answer.done() and type(write) is Put
            await copy.restart()
            found = await copy.get(b"k")
            if is_acknowledged or found is not LOST:
                assert found.value == b"new"


@pytest.mark.parametrize("settings", [NATIVE, BLIND], ids=["native", "blind"])
@pytest.mark.parametrize("write", HEALS, ids=name)
@simulated
async def test_a_replay_that_is_the_first_to_meet_the_damage_heals_it(write, settings):
    async with only_copy(settings) as copy:
        await fill(copy)
        await copy.write(write, Cas(0, b"other", b"later", 3))
        await copy.node.crash()
        copy.damage(b"k")
        assert not await copy.boot()
        healed = Found(b"new", 4, 4, 1) if type(write) is Put else None
        assert await everything(copy) == (healed, Found(b"later", 5, 3, 2), 5)


@pytest.mark.parametrize(
    "writes",
    [
        [Incr(0, b"k", 1)],
        [Cas(0, b"k", b"new", 2), HEALS[0]],
        [HEALS[0], Txn(0, [Compare(b"k", "version", "==", 3)], [Put(0, b"other", b"later")])],
    ],
    ids=lambda writes: "-".join(map(name, writes)),
)
@simulated
async def test_a_replay_never_guesses_an_outcome_unless_the_operator_accepts_it(writes):
    async with only_copy() as copy:
        await fill(copy)
        index = copy.node.replica.state.applied_index + 1
        await copy.write(*writes)
        await copy.write(Put(0, b"last", b"kept"))
        copy.damage(b"k")
        for accepted in ((), ((SHARD, index + 1),)):
            await copy.node.crash()
            copy.world.settings["accepted_losses"] = accepted
            assert (await copy.boot()).endswith(f"--accept-loss {SHARD}:{index}")
        copy.world.settings["accepted_losses"] = ((SHARD, index),)
        await copy.restart()
        copy.world.settings["accepted_losses"] = ()
        await copy.restart()
        assert [(await copy.get(key)).value for key in (b"other", b"last")] == [b"v", b"kept"]


@simulated
async def test_damaged_results_are_given_up_only_if_the_operator_accepts_it():
    async with only_copy() as copy:
        sessions = [bytes([number]) * 16 for number in (1, 2)]
        results = [(await copy.node.mutate(Incr(0, b"k", 1), session=one)).results for one in sessions]
        await copy.flush()
        index = copy.node.replica.state.applied_index
        await copy.node.crash()
        copy.node.disk.state_env.flip(session_prefix(SHARD) + sessions[0], -1)
        assert (await copy.boot()).endswith(f"--accept-loss {SHARD}:{index}")
        copy.world.settings["accepted_losses"] = ((SHARD, index),)
        await copy.restart()
        await assert_healed(copy)
        copy.world.settings["accepted_losses"] = ()
        await copy.restart()
        assert (await copy.node.mutate(Incr(0, b"k", 1), session=sessions[1])).results == results[1]


@simulated
async def test_a_shard_that_an_earlier_release_has_stopped_runs_again(monkeypatch):
    async with only_copy() as copy:
        await fill(copy)
        copy.damage(b"k")
        with monkeypatch.context() as earlier:
            earlier.setattr(losses.Losses, "is_only_copy", lambda *_: False)
            copy.node.mutate(HEALS[0], session=bytes(16))
            await copy.world.until(lambda: copy.node.replica.witness)
            await copy.node.crash()
            assert await copy.boot()
        await copy.restart()
        assert await copy.get(b"k") == Found(b"new", 4, 4, 1)


@simulated
async def test_the_list_of_losses_is_bounded(monkeypatch):
    monkeypatch.setattr(losses, "LOST_KEY_BYTES_MAX", 10)
    async with only_copy() as copy:
        keys = [b"%02d" % number for number in range(10)]
        await fill(copy, *[Put(0, key, b"v") for key in keys])
        for key in keys:
            copy.damage(key)
            assert await copy.write(Cas(0, key, b"new", 1)) == [LOST]
            await copy.flush()
            assert len(copy.node.replica.log.identity.losses) <= 2


@simulated
async def test_the_past_of_a_healed_key_cannot_be_read():
    async with only_copy() as copy:
        await fill(copy)
        copy.damage(b"k")
        assert await copy.write(HEALS[0]) == [4]
        await copy.write(Put(0, b"k", b"newer"))
        reads = [GetAt(0, b"k", 3), ReadChanges(0, b"", [(b"", 3)], b"", True), GetAt(0, b"k", 4)]
        past, changes, healed = copy.node.replica.state.read(1, reads)
        assert (past.code, changes.code, healed) == (Code.COMPACTED, Code.COMPACTED, Found(b"new", 4, 4, 1))


@simulated
async def test_the_finding_names_the_keys_that_are_left_and_then_clears():
    async with only_copy() as copy, copy.scrubbing() as health:
        await fill(copy)
        copy.damage(b"k")
        copy.damage(b"other", "missing")
        assert await copy.get(b"k") is LOST
        for key, detail in (
            (b"k", "2 damaged records: key 'k', key 'other'"),
            (b"other", "1 damaged record: key 'other'"),
        ):
            await asyncio.sleep(2)
            assert [(one.repair, one.detail) for one in health.findings] == [("no_copy", detail)]
            await copy.write(Delete(0, key))
        await asyncio.sleep(2)
        assert [one.repair for one in health.findings] == ["cleared"]


async def assert_healed(copy):
    await copy.flush()
    async with copy.scrubbing() as health:
        await asyncio.sleep(2)
        assert not health.unrepaired() and copy.node.replica.condition == "sound"


@pytest.mark.parametrize("plane", [b"", TIMERS], ids=["record", "timer"])
@pytest.mark.parametrize("write", [None, *HEALS], ids=name)
@simulated
async def test_a_key_with_a_ttl_is_healed_by_its_expiry_or_a_write(write, plane):
    async with only_copy() as copy:
        await fill(copy, TimedPut(0, b"k", b"v", 2_000), TimedPut(0, b"too", b"v", 2_000))
        copy.damage(b"k", plane=plane)
        if write:
            await copy.write(write)
        await asyncio.sleep(3)
        found = await copy.get(b"k")
        assert (found and found.value, await copy.get(b"too")) == (getattr(write, "value", None), None)
        await assert_healed(copy)


async def lease_two_keys(copy):
    await fill(copy, GrantLease(0, LEASE, 2_000), attach(b"k", lease=LEASE), attach(b"too", lease=LEASE))


@pytest.mark.parametrize("settings", [NATIVE, ETCD], ids=["native", "etcd"])
@pytest.mark.parametrize("revoked", [False, True], ids=["expired", "revoked"])
@pytest.mark.parametrize(
    ("plane", "key"),
    [(b"", b"k"), (LEASES, home_key(LEASE)), (LEASE_TIMERS, home_key(LEASE))],
    ids=["record", "lease", "timer"],
)
@simulated
async def test_the_end_of_a_lease_heals(plane, key, revoked, settings):
    async with only_copy(settings) as copy:
        await lease_two_keys(copy)
        copy.damage(key, plane=plane)
        if plane == LEASES:
            assert await copy.write(RenewLease(0, LEASE), attach(b"third", lease=LEASE)) == [LOST, LOST]
        if revoked:
            assert await copy.write(RevokeLease(0, LEASE)) != [LOST]
        else:
            await asyncio.sleep(8)
        assert [await copy.get(key) for key in (b"k", b"too")] == [None, None]
        await assert_healed(copy)


@pytest.mark.parametrize(
    ("plane", "key"),
    [
        (b"", b"k"),
        (KEY_LEASES, b"k"),
        (LEASES, home_key(LEASE)),
        (LEASES, entry_key(PREFIX + home_key(LEASE), b"k").removeprefix(LEASES + PREFIX)),
    ],
    ids=["record", "attachment", "lease", "list"],
)
@simulated
async def test_a_put_detaches_a_key_from_its_lease_whichever_record_is_damaged(plane, key):
    async with only_copy() as copy:
        await lease_two_keys(copy)
        copy.damage(key, plane=plane)
        await copy.write(HEALS[0])
        await asyncio.sleep(8)
        assert ((await copy.get(b"k")).value, await copy.get(b"too")) == (b"new", None)
        await assert_healed(copy)


@simulated
async def test_a_prepared_transaction_commits_although_its_key_is_damaged_since():
    async with only_copy() as copy:
        await fill(copy)
        await lock(copy.node, 1, HEALS[0])
        copy.damage(b"k")
        await commit(copy.node, 1)
        assert await copy.get(b"k") == Found(b"new", 4, 4, 1)


@simulated
async def test_a_large_delete_passes_over_damage(monkeypatch):
    monkeypatch.setattr("kvstore.server.state.nested.SPREAD_KEYS", 4)
    monkeypatch.setattr("kvstore.server.state.large_delete.STEP_KEYS", 4)
    async with only_copy(ETCD) as copy:
        await fill(copy, *[Put(0, b"%02d" % number, b"v") for number in range(20)])
        for key in (b"02", b"13"):
            copy.damage(key)
        (done,) = await copy.write(NestedTxn(0, [], [Remove(b"0", b"9")]))
        assert done.results[0].count == 20
        assert copy.node.replica.state.history.compacted_revision == done.revision
        await assert_healed(copy)


def change(copy):
    return ReplicaChange(copy.node.multiraft, SHARD, timeout_seconds=60)


@pytest.mark.parametrize("settings", [NATIVE, BLIND], ids=["native", "blind"])
@pytest.mark.parametrize("restart", [False, True])
@simulated
async def test_a_learner_that_waits_for_the_damaged_record_joins_once_it_is_healed(restart, settings):
    async with only_copy(settings, spare=1) as copy:
        await fill(copy)
        copy.damage(b"k")
        (spare,) = copy.world.others(copy.node)
        await change(copy).add_learner(spare.node)
        await asyncio.sleep(2)
        if restart:
            await copy.restart()
        assert await copy.write(Cas(0, b"k", b"no", 2), HEALS[0]) == [LOST, 4]
        await copy.flush()
        await change(copy).promote(spare.node)
        assert spare.states.get(PREFIX + b"k") == Found(b"new", 4, 4, 1)


@pytest.mark.parametrize("settings", [NATIVE, BLIND], ids=["native", "blind"])
@simulated
async def test_a_learner_never_gets_a_snapshot_from_before_the_healing(settings):
    async with only_copy(settings, spare=1) as copy:
        await fill(copy)
        (spare,) = copy.world.others(copy.node)
        snapshots, healed = copy.node.multiraft.snapshots, asyncio.Event()
        count_as_copy = snapshots._count_receiver_as_copy

        async def heal_first(*arguments):
            if not healed.is_set():
                copy.damage(b"k")
                await copy.write(HEALS[0])
                copy.node.multiraft.flusher.begin()
                healed.set()
            await count_as_copy(*arguments)

        snapshots._count_receiver_as_copy = heal_first
        await change(copy).add(spare.node)
        assert spare.states.get(PREFIX + b"k") == await copy.get(b"k") == Found(b"new", 4, 4, 1)


@pytest.mark.parametrize("in_replay", [False, True])
@simulated
async def test_a_sole_voter_whose_learner_has_a_copy_does_not_diverge_from_it(in_replay):
    async with only_copy(spare=1) as copy:
        await fill(copy)
        (spare,) = copy.world.others(copy.node)
        stall_flushes(copy)
        if in_replay:
            await copy.write(HEALS[0])
        await change(copy).add_learner(spare.node)
        await asyncio.sleep(2)
        copy.damage(b"k")
        if in_replay:
            await crash(copy)
            await copy.boot()
        else:
            copy.node.mutate(HEALS[0], session=bytes(16))
        await asyncio.sleep(1)
        assert copy.node.replica.witness
        assert spare.states.get(PREFIX + b"k") == Found(b"new", 4, 1, 3)


@pytest.fixture
def attempts(monkeypatch):
    """Is called for each attempt to apply an entry with placeholders."""
    monkeypatch.setattr(losses, "Attempt", attempt := Mock(wraps=losses.Attempt))
    return attempt


@pytest.mark.parametrize("in_replay", [False, True])
@simulated
async def test_another_voter_is_a_copy_whatever_the_identity_says(in_replay, attempts):
    async with only_copy(spare=1) as copy:
        await fill(copy)
        node, (spare,) = copy.node, copy.world.others(copy.node)
        if in_replay:
            stall_flushes(copy)
            await copy.write(HEALS[0])
        await change(copy).add(spare.node)
        node.log.submit(
            [LogWrite(group=SHARD, identity=replace(node.replica.log.identity, empty_from=2))], nobody_waits
        )
        await asyncio.sleep(1)
        copy.damage(b"k")
        if in_replay:
            await crash(copy)
            await node.boot()
        else:
            node.mutate(HEALS[0], session=bytes(16))
        await asyncio.sleep(10)
        assert not attempts.called
        assert spare.states.get(PREFIX + b"k") == node.states.get(PREFIX + b"k") == Found(b"new", 4, 1, 3)


@simulated
async def test_a_loss_that_has_ended_changes_nothing_for_later_entries(attempts):
    async with only_copy() as copy:
        await fill(copy)
        copy.damage(b"k")
        stall_flushes(copy)
        await copy.write(HEALS[0])
        attempts.reset_mock()
        assert await copy.write(Put(0, b"other", b"later")) == [5]
        copy.node.disk.stalled.clear()
        assert copy.node.replica.log.identity.losses and not attempts.called


@simulated
async def test_a_report_that_is_queued_as_a_pass_ends_does_not_outlive_the_damage():
    async with only_copy() as copy:
        node, error = copy.node, DamagedRecord("a record that has been healed since")
        node.multiraft.repairs.report(node.replica, error)
        scrubber = Scrubber(node.multiraft, node.log, node.states, suspect=False)
        check = scrubber._check_records

        async def check_and_report(*arguments):
            position = await check(*arguments)
            node.replica.report_damage(error)
            return position

        scrubber._check_records = check_and_report
        await scrubber._pass()
        await asyncio.sleep(1)
        assert not node.replica.has_damage
