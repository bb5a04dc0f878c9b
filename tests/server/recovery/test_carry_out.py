"""Whatever a crash left in the log, a recovered replica has one voter and keeps its ordinary entries.

It omits those that would restore another membership or range.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from kvstore.base.limits import REVISION_RESTORED_MAX
from kvstore.base.revision_floor import at_time
from kvstore.base.shards import Replica, ShardDescriptor, keyspace_range
from kvstore.operations import Put, Restore, encode
from kvstore.server.recovery import carry_out as carry_out_module
from kvstore.server.recovery.carry_out import CONF_STEP, alone, carry_out
from kvstore.server.recovery.plan import Fate, RecoveryPlan, make_plan
from kvstore.server.recovery.replay import entries_after
from kvstore.server.recovery.survey import NotUsable, ReplicaSurvey, StoppedNode, stopped_node, survey
from kvstore.server.state.command import DecodedWrite, Split, Write, decode_payload, encode_payload
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import Merging, ShardMeta, StateLimits, decode_meta, encode_meta
from kvstore.storage.directory import DataDirectory
from kvstore.storage.log.store import LmdbLogStore
from kvstore.storage.protocol import LogWrite, NodeIdentity, ReplicaIdentity, ShardImage
from kvstore.storage.state.store import LmdbStateStore
from raft import Entry, EntryKind, HardState

NODES = ("a" * 32, "b" * 32, "c" * 32)
APPLIED = 10
CONF = ((1, 2, 3), (), (), (), False)
WRITE = encode_payload(9, [Write(3, b"", 0, 0, msgspec.Raw(encode([Put(0, b"k", b"v")])))])
SPLIT = encode_payload(9, [Split(version=3, conf=4, key=b"\0\0\0\1m", child=40, left_bytes=5)])
NEW = "f" * 32


def image(group: int) -> ShardImage:
    start, end = keyspace_range(group - 1)
    places = tuple(Replica(node, number) for number, node in enumerate(NODES, 1))
    descriptor = ShardDescriptor(group, group - 1, start, end, 3, 4, places)
    meta = ShardMeta(descriptor, revision=7, stamp=9, floor=0, limits=StateLimits())
    return ShardImage(APPLIED, 2, CONF, encode_meta(meta))


def entries(*data: bytes | None) -> list[Entry]:
    """Build term-3 entries that follow the applied index. None stands for a membership change."""
    return [
        Entry(
            3,
            APPLIED + number,
            EntryKind.NORMAL if one is not None else EntryKind.CONF_CHANGE,
            b"\x01" if one is None else one,
        )
        for number, one in enumerate(data, 1)
    ]


async def make(path: Path, tail: Sequence[Entry], *, commit: int = APPLIED, damaged_at: int = 0, last: int = 0) -> None:
    """Create a node directory with replica 1 of shards 1 and 2.

    `tail` is appended to shard 2's log. If `last` is set, that log ends at this index, before the flushed state.
    """
    loop = asyncio.get_running_loop()
    failed: list[BaseException] = []
    directory = DataDirectory.open(path, map_bytes=1 << 26)
    log = LmdbLogStore.open_in(directory, loop=loop, on_fatal=failed.append, map_bytes=1 << 26)
    state = LmdbStateStore(directory.state_path, loop=loop, on_fatal=failed.append, map_bytes=1 << 26)
    log.set_node_identity(NodeIdentity(format_version=1, node=NODES[0], name="n1", cluster="old"))

    async def done(submit: Callable[[Callable[[], None]], None]) -> None:
        durable: asyncio.Future[None] = loop.create_future()
        submit(lambda: durable.set_result(None))
        await durable

    for group in (1, 2):
        await done(lambda called, group=group: state.create_shard(group, image(group), called))  # type: ignore[misc]
        begin = last if last and group == 2 else APPLIED
        writes = [
            LogWrite(group=group, identity=ReplicaIdentity(1, damaged_at=damaged_at), reset=(begin, 2)),
            LogWrite(
                group=group,
                entries=tail if group == 2 else (),
                hard_state=HardState(term=3, vote=2, commit=commit if group == 2 and not last else begin),
            ),
        ]
        await done(lambda called, writes=writes: log.submit(writes, called))  # type: ignore[misc]
    state.close()
    log.close()
    directory.close()
    assert not failed


def second(node: StoppedNode) -> ReplicaSurvey:
    found = survey(node).replica(2)
    assert found is not None
    return found


async def recover(path: Path) -> tuple[RecoveryPlan, ReplicaSurvey]:
    """Plan and carry out a recovery. Return the plan and the resulting survey of shard 2."""
    async with stopped_node(path) as node:
        plan = make_plan([survey(node)], new_cluster=NEW)
    for _ in range(2):
        async with stopped_node(path) as node:
            await carry_out(node, plan)
    async with stopped_node(path) as node:
        assert node.identity.cluster == NEW
        meta = decode_meta(node.state.shards()[2].meta)
        assert [(one.node, one.replica_id) for one in meta.descriptor.replicas] == [(NODES[0], 1)]
        assert meta.descriptor.conf == 4 + CONF_STEP
        assert (meta.revision, meta.descriptor.version) == (7, 3)
        return plan, second(node)


async def test_ordinary_entries_continue(tmp_path: Path) -> None:
    await make(tmp_path, entries(WRITE, b"", WRITE, WRITE), commit=12)
    plan, found = await recover(tmp_path)
    assert plan.shards[1].fates == {NODES[0]: Fate.KEEP}
    assert (plan.shards[1].unsure, plan.shards[1].cut) == (2, 0)
    assert (found.last_index, found.last_term, found.commit, found.reshaped_at) == (15, 3, 12, 0)
    assert found.conf_state == ((1,), (), (), (), False)


@pytest.mark.parametrize("change", [None, SPLIT])
async def test_a_change_not_known_to_be_committed_is_left_out(tmp_path: Path, change: bytes | None) -> None:
    await make(tmp_path, entries(WRITE, change, WRITE, WRITE), commit=11)
    plan, found = await recover(tmp_path)
    assert (plan.shards[1].unsure, plan.shards[1].cut) == (0, 3)
    assert (found.last_index, found.commit, found.reshaped_at) == (13, 11, 0)
    async with stopped_node(tmp_path) as node:
        log = node.log.open_group(2, verify_from=APPLIED)
        assert [entry.data for entry in log.entries(low=11, high=13, bytes_max=1_000)] == [WRITE, b""]


async def test_cut_off_between_the_log_and_the_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On the retry, the log is shorter than it was when surveyed."""
    await make(tmp_path, entries(WRITE, SPLIT, WRITE, WRITE), commit=11)

    def killed(image: ShardImage, replica_id: int, node: str) -> ShardImage:
        if decode_meta(image.meta).descriptor.id == 2:
            raise InterruptedError
        return alone(image, replica_id, node)

    async with stopped_node(tmp_path) as node:
        plan = make_plan([survey(node)], new_cluster=NEW)
        with monkeypatch.context() as patch, pytest.raises(InterruptedError):
            patch.setattr(carry_out_module, "alone", killed)
            await carry_out(node, plan)
    async with stopped_node(tmp_path) as node:
        assert second(node).conf_state == CONF
        await carry_out(node, plan)
        assert second(node).conf_state == ((1,), (), (), (), False)


async def test_a_plan_is_not_carried_out_again_once_the_node_has_run(tmp_path: Path) -> None:
    """Reapplying the plan would truncate entries committed since: a new member and the writes after it."""
    await make(tmp_path, entries(WRITE))
    plan, _ = await recover(tmp_path)
    async with stopped_node(tmp_path) as node:
        node.log.set_node_identity(msgspec.structs.replace(node.identity, boots=node.identity.boots + 1))
        since = [Entry(4, 12, EntryKind.CONF_CHANGE, b"\x01"), Entry(4, 13, EntryKind.NORMAL, WRITE)]
        write = LogWrite(2, entries=since, hard_state=HardState(term=4, vote=1, commit=13))
        node.log.submit([write], lambda: None)
    async with stopped_node(tmp_path) as node:
        with pytest.raises(NotUsable, match="the node has run since"):
            await carry_out(node, plan)
        assert second(node).last_index == 13


async def test_the_id_of_a_shard_that_has_gone_is_taken(tmp_path: Path) -> None:
    """Its tombstone would block a new shard with that id and delete the data in its range."""
    await make(tmp_path, ())
    async with stopped_node(tmp_path) as node:
        assert survey(node).next_id == 3
        buried = ReplicaIdentity(1, tombstone=True)
        node.log.submit([LogWrite(group=40, identity=buried, destroy=True)], lambda: None)
    async with stopped_node(tmp_path) as node:
        assert survey(node).next_id == 41


async def test_a_log_with_losses(tmp_path: Path) -> None:
    await make(tmp_path, entries(WRITE), damaged_at=15)
    plan, found = await recover(tmp_path)
    assert plan.shards[1].damaged
    assert not found.damaged


async def test_a_log_that_ends_before_the_state(tmp_path: Path) -> None:
    """A crash between a snapshot's last transaction and the log reset leaves this state."""
    await make(tmp_path, (), last=4)
    plan, found = await recover(tmp_path)
    assert (plan.shards[1].last_index, plan.shards[1].unsure, plan.shards[1].cut) == (APPLIED, 0, 0)
    assert (found.last_index, found.last_term, found.applied) == (APPLIED + 1, 2, APPLIED)


async def test_a_replica_that_changed_since_the_survey_is_refused(tmp_path: Path) -> None:
    await make(tmp_path, entries(WRITE))
    async with stopped_node(tmp_path) as node:
        plan = make_plan([survey(node)], new_cluster=NEW)
        shard = msgspec.structs.replace(plan.shards[1], last_index=99)
        wrong = msgspec.structs.replace(plan, shards=(plan.shards[0], shard))
        with pytest.raises(NotUsable, match="has changed since the survey"):
            await carry_out(node, wrong)
        assert node.log.node_identity() == node.identity
        assert second(node).conf_state == CONF


async def test_no_directory_of_a_node(tmp_path: Path) -> None:
    with pytest.raises(NotUsable, match="not a kvstore data directory"):
        async with stopped_node(tmp_path / "new"):
            pass
    assert os.listdir(tmp_path) == []


NOW_MS = 1_800_000_000_000


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr("kvstore.server.recovery.revisions.time", Mock(time_ns=lambda: NOW_MS * 1_000_000))


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("restored", [0, 10**14, REVISION_RESTORED_MAX - 1_000])
async def test_revision_rises_once_and_after_the_kept_log(tmp_path: Path, restored: int) -> None:
    restore = encode_payload(9, [Write(3, b"", 0, 0, msgspec.Raw(encode([Restore(0, b"", restored, [])])))])
    await make(tmp_path, entries(WRITE, restore))
    await recover(tmp_path)
    async with stopped_node(tmp_path) as node:
        state = ShardState.load(2, node.state.shards()[2], {}, node.state)
        for entry in entries_after(node.log.open_group(2, verify_from=APPLIED), APPLIED):
            writes = [DecodedWrite.decode(one) for one in decode_payload(entry.data).writes]
            state.apply_entry(entry.index, entry.term, 9, writes)
        assert state.get(b"k").mod_revision == 8
        floor = max(7, restored) + at_time(NOW_MS)  # the survivor's last write is stamped 1970
        assert state.revision == min(floor, REVISION_RESTORED_MAX - 500)


@pytest.mark.usefixtures("clock")
async def test_revision_of_a_frozen_shard_rises_in_its_image(tmp_path: Path) -> None:
    await make(tmp_path, ())
    meta = msgspec.structs.replace(decode_meta(image(2).meta), merging=Merging(APPLIED, 2, 9, b"", 1, 1))
    async with stopped_node(tmp_path) as node:
        node.state.create_shard(2, msgspec.structs.replace(image(2), meta=encode_meta(meta)), lambda: None)
    async with stopped_node(tmp_path) as node:
        plan = make_plan([survey(node)], new_cluster=NEW)
    for _ in range(2):
        async with stopped_node(tmp_path) as node:
            await carry_out(node, plan)
            assert second(node).revision == 7 + at_time(NOW_MS)


async def test_a_lost_directory_is_to_be_left_out(tmp_path: Path) -> None:
    DataDirectory.open(tmp_path).close()
    (tmp_path / "log" / "data.mdb").unlink()
    with pytest.raises(NotUsable, match="has lost its log; leave this node out"):
        async with stopped_node(tmp_path):
            pass
