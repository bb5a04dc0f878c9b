"""Inspects the replicas in a stopped node's directory, under its lock. Changes nothing that a normal start would not.

Invariant: a replica is `usable` only if all of its flushed state, and the log after it, was read without an error.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from kvstore.base.errors import DamagedRecord, StartRefused, StorageFault
from kvstore.base.ids import META_SHARD
from kvstore.base.limits import LMDB_MAP_BYTES, MIB
from kvstore.base.shards import ShardDescriptor
from kvstore.server.meta.keyspace_tombstones import deleted_in, read_deleted
from kvstore.server.meta.keyspaces import numbers_of, read_keyspaces, take_next_number
from kvstore.server.meta.members import read_records
from kvstore.server.meta.policy import Policy, read_policy
from kvstore.server.meta.shard_ids import take_next
from kvstore.server.recovery.ownership import keeping_owner
from kvstore.server.recovery.records import PolicySeen, RecordsSeen
from kvstore.server.recovery.references import References, references_of
from kvstore.server.recovery.replay import entries_after, is_structural, replayed
from kvstore.server.recovery.verify import verify_state
from kvstore.server.state.shard import ShardState
from kvstore.server.state.shard_meta import ConfTuple, decode_meta
from kvstore.storage.errors import DirectoryLost
from kvstore.storage.protocol import GroupLog, NodeIdentity, ShardImage

if TYPE_CHECKING:
    from kvstore.storage.log.store import LmdbLogStore
    from kvstore.storage.state.store import LmdbStateStore

FORMAT = 1
REFERENCES_BYTES_MAX = 128 * MIB  # in one survey
REFERENCES_SHARES = 8  # a replica may take this fraction of what is left


class ReplicaSurvey(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    group: int
    replica_id: int
    usable: bool
    why: str = ""  # why it is unusable
    damaged: bool = False  # it has lost log records that it may have acknowledged
    corrupt: bool = False  # unusable because its data is damaged, or was dropped for a rebuild
    term: int = 0
    commit: int = 0
    last_index: int = 0
    last_term: int = 0
    applied: int = 0  # of the flushed state
    reshaped_at: int = 0  # first unapplied membership change, split or merge entry; 0 = none
    conf_state: ConfTuple = ((), (), (), (), False)
    descriptor: ShardDescriptor | None = None
    revision: int = 0
    stamp: int = 0  # timestamp in ms of the last applied write
    references: References | None = None  # None: the meta group, a log that cannot be applied, or a survey by 0.3

    @property
    def voters(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Both halves of a joint configuration; the second is empty outside one."""
        return self.conf_state[0], self.conf_state[2]


class NodeSurvey(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    format: int = FORMAT
    cluster: str
    node: str  # id
    name: str
    replicas: tuple[ReplicaSurvey, ...]
    next_id: int  # greater than every shard and keyspace id in local replicas, tombstones and records
    keyspaces: dict[str, int] = {}  # numbers by name; empty without a local meta replica
    deleted: tuple[int, ...] = ()  # keyspace numbers, from the local meta replica and the cached policy
    records: RecordsSeen | None = None  # of the local meta replica
    policy: PolicySeen = PolicySeen()  # the cached one

    def replica(self, group: int) -> ReplicaSurvey | None:
        return next((one for one in self.replicas if one.group == group), None)


class NotUsable(Exception):
    """The directory cannot be read or changed. The message gives the reason and the remedy."""


@dataclass(frozen=True, slots=True)
class StoppedNode:
    path: Path
    identity: NodeIdentity
    log: LmdbLogStore
    state: LmdbStateStore
    failed: asyncio.Future[BaseException]  # resolves if a write fails
    raise_format: Callable[[], None]  # call it before the first write; raises StartRefused
    rewritten: tuple[str, ...] = ()  # for each file that was rewritten, what was wrong with it


def require_data_directory(path: Path) -> os.stat_result:
    """Return the status of a file that belongs to the node's user."""
    from kvstore.storage import directory  # fails without POSIX, before the path is checked

    try:
        return (path / directory.FORMAT).stat()
    except FileNotFoundError, NotADirectoryError:
        raise NotUsable(f"{path} is not a kvstore data directory") from None
    except OSError as error:
        raise NotUsable(f"{path} cannot be inspected: {error}") from None


@contextlib.asynccontextmanager
async def stopped_node(path: Path) -> AsyncIterator[StoppedNode]:
    """Open and lock a data directory. Raises NotUsable.

    Every page is checked before LMDB reads it, and a file with a damaged structure is rewritten.
    """
    # Storage needs POSIX; the rest of kvctl must load without it.
    from kvstore.storage.directory import DataDirectory
    from kvstore.storage.log.store import LmdbLogStore
    from kvstore.storage.state.store import LmdbStateStore

    owner = require_data_directory(path)
    loop = asyncio.get_running_loop()
    failed: asyncio.Future[BaseException] = loop.create_future()

    def on_fatal(error: BaseException) -> None:
        if not failed.done():
            failed.set_result(error)

    with keeping_owner(path, owner), contextlib.ExitStack() as stack:
        try:
            directory = DataDirectory.open(path, map_bytes=LMDB_MAP_BYTES, verify=True)
            stack.callback(directory.close)
            log = LmdbLogStore.open_in(directory, loop=loop, on_fatal=on_fatal)
            stack.callback(log.close)
            state = LmdbStateStore.open_in(directory, loop=loop, on_fatal=on_fatal)
            stack.callback(state.close)
            directory.guard_rewrites()
            identity = log.node_identity()
        except DirectoryLost as error:
            raise _lost(error) from None
        except (StartRefused, StorageFault) as error:
            raise NotUsable(str(error)) from None
        if identity is None or not identity.cluster:
            raise NotUsable(f"{path} belongs to a node that never joined a cluster")
        rewritten = tuple(f"{one.file}: {one.reason}" for one in directory.rewrites)
        yield StoppedNode(path, identity, log, state, failed, directory.raise_format, rewritten)


def survey(node: StoppedNode) -> NodeSurvey:
    """Raises NotUsable."""
    from kvstore.server.meta.policy_cache import PolicyCache  # needs POSIX

    groups = node.log.groups()
    replicas, records = _replay(node, survey_replicas(node))
    keyspaces, deleted, next_id = _records(node, replicas)
    policy = PolicyCache(node.path / "policy", node.identity.cluster).current or Policy()
    deleted |= deleted_in(policy)
    seen = [*groups, *deleted, *(one.descriptor.keyspace for one in replicas if one.descriptor is not None)]
    identity = node.identity
    return NodeSurvey(
        cluster=identity.cluster,
        node=identity.node,
        name=identity.name,
        replicas=tuple(replicas),
        next_id=max(next_id, 1 + max(seen, default=0)),
        keyspaces=keyspaces,
        deleted=tuple(sorted(deleted)),
        records=records,
        policy=PolicySeen.of(policy),
    )


def survey_replicas(node: StoppedNode) -> list[ReplicaSurvey]:
    """Without their references. Raises NotUsable."""
    groups = sorted(node.log.groups().items())
    return [_survey_replica(node, group, identity.replica_id) for group, identity in groups if not identity.tombstone]


def _replay(node: StoppedNode, replicas: list[ReplicaSurvey]) -> tuple[list[ReplicaSurvey], RecordsSeen | None]:
    """Add what each replica holds once its log is applied."""
    records, room = None, REFERENCES_BYTES_MAX
    for at, replica in enumerate(replicas):
        if not replica.usable:
            continue
        log = node.log.open_group(replica.group, verify_from=replica.applied)
        # The plan reports a shard whose references are missing as unchecked.
        with contextlib.suppress(DamagedRecord, AssertionError), replayed(node.state, replica.group, log) as state:
            if replica.group == META_SHARD:
                removed = tuple(read_records(state).removed)
                records = RecordsSeen(numbers_of(read_keyspaces(state)), PolicySeen.of(read_policy(state)), removed)
                continue
            share = room // min(REFERENCES_SHARES, len(replicas) - at)
            references = references_of(state, node.state, entries_after(log, 0), bytes_max=share)
            room = max(0, room - len(msgspec.json.encode(references)))
            replicas[at] = msgspec.structs.replace(replica, references=references)
    return replicas, records


def _records(node: StoppedNode, replicas: list[ReplicaSurvey]) -> tuple[dict[str, int], set[int], int]:
    """Return the live keyspaces, the deleted ones and the higher id counter from the local meta replica, if any.

    A corrupt replica contributes them if they can be read. The plan needs an intact one in any case.
    """
    image = node.state.shards().get(META_SHARD)
    if image is None:
        return {}, set(), 0
    try:
        meta = ShardState.load(META_SHARD, image, {}, node.state)
        return numbers_of(read_keyspaces(meta)), read_deleted(meta), max(take_next(meta)[0], take_next_number(meta)[0])
    except DamagedRecord as error:
        if not any(one.group == META_SHARD and one.usable for one in replicas):
            return {}, set(), 0
        raise NotUsable(f"{node.path}: the cluster's records are corrupt: {error}") from None


def _survey_replica(node: StoppedNode, group: int, replica_id: int) -> ReplicaSurvey:
    unusable = partial(ReplicaSurvey, group=group, replica_id=replica_id, usable=False)
    image = node.state.shards().get(group)
    if node.log.groups()[group].damaged_at and (image is None or group in node.state.incomplete()):
        return unusable(why="its data was dropped for a rebuild that has not finished", corrupt=True)
    if group in node.state.incomplete():
        return unusable(why="a snapshot installation was interrupted")
    if image is None:
        if node.log.groups()[group].parent:
            raise NotUsable(
                f"{node.path}: shard {group} was created by a split and was not flushed yet: start the node once, "
                "alone if necessary, stop it after 10 seconds, and survey it again"
            )
        return unusable(why="it has no data yet")
    try:
        log = node.log.open_group(group, verify_from=image.applied_index)
        described = _describe(group, replica_id, image, log)
    except DirectoryLost as error:
        raise _lost(error) from None
    except DamagedRecord as error:
        return unusable(why=str(error), corrupt=True)
    try:
        verify_state(node.state, group)
    except DamagedRecord as error:  # its position still tells the plan what the other replicas lack
        return msgspec.structs.replace(described, usable=False, why=str(error), corrupt=True)
    return described


def _describe(group: int, replica_id: int, image: ShardImage, log: GroupLog) -> ReplicaSurvey:
    meta = decode_meta(image.meta)
    hard_state, _ = log.initial_state()
    # The log can end before the flushed state if a snapshot was installed but the log reset was not written.
    behind = log.last_index() <= image.applied_index
    return ReplicaSurvey(
        group=group,
        replica_id=replica_id,
        usable=True,
        damaged=log.identity.damaged_at > 0,
        term=hard_state.term,
        commit=max(hard_state.commit, image.applied_index),
        last_index=image.applied_index if behind else log.last_index(),
        last_term=image.applied_term if behind else log.term(log.last_index()),
        applied=image.applied_index,
        reshaped_at=0 if behind else first_structural_entry(log, image.applied_index),
        conf_state=image.conf_state,
        descriptor=meta.descriptor,
        revision=meta.revision,
        stamp=meta.stamp,
    )


def first_structural_entry(log: GroupLog, applied: int) -> int:
    """Return the index of the first membership change, split or merge step after `applied`, or 0. Raises
    DamagedRecord."""
    return next((entry.index for entry in entries_after(log, applied) if is_structural(entry)), 0)


def _lost(error: DirectoryLost) -> NotUsable:
    return NotUsable(f"{error}; leave this node out of the recovery, and keep its files until the cluster is back")
