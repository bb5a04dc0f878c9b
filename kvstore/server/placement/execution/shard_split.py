"""Runs one split on the shard's leader: chooses the key, proposes the command and waits for the child's leader.

Invariant: safety does not depend on this module. The command is conditional on the shard epoch, so at most one attempt
           succeeds, although each retry uses a new child id.
Invariant: splitting at the shard's existing end key succeeds without changing anything.
Called by: admin/shards.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from kvstore.base.errors import ERRORS, Code, Conflict, Invalid, KVError, Timeout
from kvstore.base.ids import SYSTEM_KEYSPACE
from kvstore.base.limits import KEY_BYTES_MAX, KEYSPACE_PREFIX_BYTES
from kvstore.base.shards import ShardDescriptor, keyspace_prefix
from kvstore.server.multiraft.driver import MultiRaft
from kvstore.server.placement.execution.split_point import Cut, find_balance, find_middle, measure_left
from kvstore.server.replica.direct_reads import reading
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.splits import may_split
from kvstore.server.state.command import Split
from kvstore.server.state.key_groups import is_legal_cut, nearest_cuts
from kvstore.wire.stream import Results

logger = logging.getLogger(__name__)

SPLIT_TIMEOUT_MS = 5_000
LED_SECONDS_MAX = 2.0  # wait for the child's leader, which normally takes a few commits


@dataclass(frozen=True, slots=True)
class Done:
    """`child` is 0 if the shard already ended at `key`. `key` has no keyspace prefix."""

    child: int
    key: bytes


class ShardSplit:
    """One split. Raises NotLeader as soon as this node loses the leadership."""

    def __init__(self, multiraft: MultiRaft, shard: int, *, version: int | None = None) -> None:
        """`version`: the version that the shard must have, or None for any."""
        self._multiraft = multiraft
        self._shard = shard
        self._version = version

    async def run(self, key: bytes | None, new_id: Callable[[], Awaitable[int]], *, by_load: bool = False) -> Done:
        """Split at `key`, or at the midpoint of the data or load. `new_id` allocates the child's id, after
        validation."""
        descriptor = self._descriptor()
        if descriptor.keyspace == SYSTEM_KEYSPACE:
            raise Invalid("the meta shard, which holds the cluster records, cannot be split")
        if by_load:
            key = find_balance(self._leader().splits.key_sample.keys, descriptor)
        if key is not None and keyspace_prefix(descriptor.keyspace) + key == descriptor.end:
            return Done(0, key)
        with reading(self._leader()):
            cut = await self._cut(descriptor, key)
        child = await new_id()
        await self._command(Split(descriptor.version, descriptor.conf, cut.key, child, cut.left_bytes))
        await self._await_leader(child)
        return Done(child, cut.key[KEYSPACE_PREFIX_BYTES:])

    async def _cut(self, descriptor: ShardDescriptor, key: bytes | None) -> Cut:
        environment = self._multiraft.environment
        store, give_way = environment.state_store, environment.long_work.slices(SYSTEM_KEYSPACE).pause
        data_bytes = self._data_bytes()
        if key is None:
            splits = self._leader().splits
            try:
                middle = await find_middle(store, descriptor, data_bytes, give_way)
            except Invalid:
                splits.note_search(descriptor.version, found=False)
                raise
            splits.note_search(descriptor.version, found=True)
            return middle
        check_cut(key)
        full_key = keyspace_prefix(descriptor.keyspace) + key
        if not descriptor.start < full_key < descriptor.end:
            raise Invalid(f"the key {key!r} does not divide shard {self._shard} in two")
        return Cut(full_key, await measure_left(store, descriptor, full_key, data_bytes, give_way))

    async def _command(self, split: Split) -> None:
        replica = self._leader()
        answer = await self._multiraft.answer_of(
            replica, lambda reply: replica.stage_admin(split, timeout_ms=SPLIT_TIMEOUT_MS, reply=reply)
        )
        if isinstance(answer, Results):
            return
        if not answer.definite:
            raise Timeout(answer.message)
        if answer.code == Code.STALE_ROUTE:
            raise Conflict(
                f"shard {self._shard} has changed since the split was requested; list the shards and try again"
            )
        raise ERRORS[Code(answer.code)](answer.message)

    async def _await_leader(self, child: int) -> None:
        """Wait briefly for the child's leader, so that the caller can use both halves. The split stands either way."""

        def led() -> bool:
            replica = self._multiraft.core.replicas.get(child)
            return replica is None or replica.leads is not None or bool(replica.leader_node)

        try:
            async with asyncio.timeout(LED_SECONDS_MAX):
                await self._multiraft.until(led)
        except TimeoutError, KVError:
            logger.warning("shard %d: child %d has no leader yet", self._shard, child)

    def _leader(self) -> Replica:
        return self._multiraft.led(self._shard)

    def _descriptor(self) -> ShardDescriptor:
        state = self._leader().state
        assert state is not None
        if not may_split(state):
            raise Invalid(f"shard {self._shard} holds an etcd keyspace, which cannot be split")
        if self._version is not None and state.descriptor.version != self._version:
            raise Conflict(f"shard {self._shard} has been split or merged since this split was requested")
        return state.descriptor

    def _data_bytes(self) -> int:
        state = self._leader().state
        assert state is not None
        return state.data_bytes


def check_cut(key: bytes) -> None:
    """Raise Invalid if `key` is not a legal split key, suggesting the nearest legal ones."""
    if not 0 < len(key) <= KEY_BYTES_MAX:
        raise Invalid(f"a split key must have 1 to {KEY_BYTES_MAX} bytes, not {len(key)}")
    if not is_legal_cut(key):
        low, high = (_text(one) for one in nearest_cuts(key))
        raise Invalid(
            f"{_text(key)} lies inside the key group {low}, which stays in one shard; "
            f"the nearest keys to split at are {low} and {high}"
        )


def _text(key: bytes) -> str:
    return repr(key.decode("utf-8", "backslashreplace"))
