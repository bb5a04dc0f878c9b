"""Takes the memory for a write's large results before the write is queued.

A short write can return megabytes, which cannot be refused once it is applied. Measuring them first reads every value
twice. So a leader measures only the first write of each entry, until that or apply finds large results, and then all
writes for a while. Replies that escape this displace stalled readers (resources/stalled_readers.py).

Invariant: the memory is held until the write is answered. The front end then charges the reply itself.
Invariant: a write whose results are small is never refused here.
"""

from collections.abc import Sequence
from functools import partial

from kvstore.base.limits import KIB
from kvstore.base.shards import ShardDescriptor, clamped
from kvstore.operations import Mutation, traits
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.frames import PROBE_KEYS_MIN, PROBED_KEYS_MAX
from kvstore.server.replica.requests import Answer, ReplyTo
from kvstore.server.resources.memory import BULK_RESPONSE_BYTES, UNMETERED_BYTES
from kvstore.server.resources.pool import BULK, SMALL, Hold
from kvstore.server.state.shard_meta import StateLimits
from kvstore.storage.protocol import StateStore

READ_MUCH_BYTES = 512 * KIB
RESULT_BYTES_MAX = StateLimits().result_bytes_max
MEASURE_MS = 600_000
NO_ROOM = "too many large results are waiting for their readers"
_RETURNING = traits.kinds_with(lambda row: row.returns or row.steps)


class LargeResults:
    """One per replica."""

    __slots__ = ("_environment", "until_ms")

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self.until_ms = 0  # every write is measured before this time on the boot clock

    def expect_more(self) -> None:
        self.until_ms = self._environment.clock.boot_ms() + MEASURE_MS

    def reserve(self, shard: ShardDescriptor, operations: Sequence[Mutation], reply: ReplyTo) -> ReplyTo | None:
        """What to reply through, or None if the write must be refused. Raises DamagedRecord."""
        if _RETURNING.isdisjoint(map(type, operations)):
            return reply
        pool = self._environment.memory.responses
        enough = RESULT_BYTES_MAX if pool.allows(shard.keyspace) else READ_MUCH_BYTES
        size = _measure(operations, self._environment.state_store, shard, enough)
        if size <= UNMETERED_BYTES:
            return reply
        self.expect_more()
        hold = pool.take(shard.keyspace, 2 * size, BULK if size > BULK_RESPONSE_BYTES else SMALL)  # and its encoding
        return None if hold is None else partial(_answered, hold, reply)


def _answered(hold: Hold, reply: ReplyTo, answer: Answer) -> None:
    hold.release()
    reply(answer)


def _measure(operations: Sequence[Mutation], store: StateStore, shard: ShardDescriptor, enough: int) -> int:
    """About the size of the values that the writes would return now. Counting ends at `enough`."""
    size, left = 0, PROBED_KEYS_MAX
    for scan in [scan for one in operations for scan in traits.returned(one)]:
        low, high = clamped(shard, scan.start, scan.end)
        if low >= high:
            continue
        if high == low + b"\0":
            pairs = [] if (record := store.get(low)) is None else [(low, record)]
            left -= 1
        else:
            limit, room = min(scan.limit, left), min(scan.bytes_max, enough)
            pairs, _ = store.page(low, high, limit=limit, bytes_max=room, reverse=scan.reverse)
            left -= max(PROBE_KEYS_MIN, len(pairs))
        size += sum([len(key) + len(record.value) for key, record in pairs])
        if size >= enough or left <= 0:
            break
    return min(size, enough)
