"""The timers of a shard that are due next, by key and by deadline.

Timers are partitioned by key range, and a partition has three tiers. It *holds* its earliest timers in a small heap.
The next are *packed*, in a fifth of the memory. Of the rest it knows only their number and a *horizon*, before which it
reads its range from the store again. No operation, not even a split or merge, touches more than two partitions' timers
at a time, so millions never stall the event loop.

Invariant: unless its partition is `unread`, a stored timer is taken, held, packed, or due no earlier than the horizon.
Invariant: a taken or held timer is stored. A packed one may have ended, and is looked up before it is held.
Invariant: counts serve only to size partitions and for reports. No timer is missed if one is wrong.
Invariant: a heap's first item is live, and a partition takes at most about twice the memory of its live timers.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from heapq import heapify, heappop, heappush

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import MIB

PARTITION_MAX = 2_048
POOL_BYTES = 32 * MIB
HELD_BYTES = 256  # of a timer, without its key
PACKED_BYTES = 24
NEAR_MS = 600_000  # later timers are not in memory. A partition is read a quarter of this before its horizon
UNPACK_LEAD_MS = 1_000
READ_PAUSE_MS = 50  # between two reads of a partition
NEVER = 1 << 62

Running = tuple[int, bytes, int]
"""(deadline, key, serial number)"""

_unpack = msgspec.msgpack.Decoder(list[Running]).decode


class _Partition:
    __slots__ = (
        "dropped",
        "heap",
        "horizon",
        "live",
        "packed",
        "packed_at",
        "packed_count",
        "paused_until",
        "stored",
        "unread",
    )

    def __init__(self, timers: Iterable[Running] = (), *, horizon: int = NEVER, unread: bool = False) -> None:
        self.fill(timers)
        self.pack([])
        self.stored = len(self.live)  # its timers, in any tier or taken
        self.horizon = horizon
        self.unread = unread  # the count and the horizon are unreliable until it is read
        self.paused_until = 0

    @property
    def holds_all(self) -> bool:
        return self.horizon == NEVER and not self.packed and not self.unread

    def fill(self, timers: Iterable[Running]) -> None:
        self.heap = list(timers)
        heapify(self.heap)
        self.live = {timer[1]: timer for timer in self.heap}
        self.dropped = 0  # since then; they still take room in the heap or the dictionary

    def prune(self, dropped: int) -> None:
        self.dropped += dropped
        if self.dropped > len(self.live) + 16 or not self.live:
            self.fill(self.live.values())
        heap, live = self.heap, self.live
        while heap and live.get(heap[0][1]) is not heap[0]:
            heappop(heap)

    def pack(self, timers: list[Running]) -> None:
        """They must be sorted."""
        self.packed = msgspec.msgpack.encode(timers) if timers else b""
        self.packed_at, self.packed_count = timers[0][0] if timers else NEVER, len(timers)

    def unpacked(self) -> list[Running]:
        return _unpack(self.packed) if self.packed else []

    def trim(self, held_max: int, packed_max: int, more: Iterable[Running] = ()) -> None:
        """Move the latest timers down a tier, and pack `more`."""
        later = [*self.unpacked(), *more]
        if len(self.live) > held_max:
            timers = sorted(self.live.values())
            self.fill(timers[:held_max])
            later += timers[held_max:]
        later.sort()
        self.pack(later[:packed_max])
        if len(later) > packed_max:
            self.horizon = min(self.horizon, later[packed_max][0])


class TimerPool:
    """Divides a node's memory for timers among all partitions. Each may hold `held`, and briefly a quarter more."""

    __slots__ = ("added", "bytes_max", "falls", "held", "near_ms", "packed")

    def __init__(self, *, bounded: bool = True) -> None:
        self.bytes_max, self.near_ms = (POOL_BYTES, NEAR_MS) if bounded else (NEVER, NEVER)
        self.held = self.packed = PARTITION_MAX
        self.falls = 0  # how often either has fallen; the queues must then `shed`
        self.added = 0  # bytes, since the last balance

    @property
    def needs_balance(self) -> bool:
        return self.added > self.bytes_max // 8

    def balance(self, queues: Iterable[TimerQueue], now: int) -> None:
        demands = sorted([demand for queue in queues for demand in queue.demands(now)])
        held = _level(demands, HELD_BYTES, self.bytes_max // 5)
        packed = _level(demands, PACKED_BYTES, self.bytes_max * 5 // 8)  # the rest is for that quarter, and `added`
        self.falls += held < self.held or packed < self.packed
        self.held, self.packed, self.added = held, packed, 0


def _level(demands: list[tuple[int, int]], timer_bytes: int, bytes_left: int) -> int:
    """The most timers that each partition can have, if those that want fewer leave the rest to the others."""
    weight = sum([timer_bytes + key_bytes for _, key_bytes in demands])
    for count, key_bytes in demands:
        if count * weight > bytes_left:
            return max(1, min(PARTITION_MAX, bytes_left // weight))
        bytes_left, weight = bytes_left - count * (timer_bytes + key_bytes), weight - timer_bytes - key_bytes
    return PARTITION_MAX


class TimerQueue:
    __slots__ = ("_bounds", "_falls", "_partitions", "_pool", "_taken")

    def __init__(self, pool: TimerPool, *, unread: bool = False) -> None:
        self._pool = pool
        self._partitions = [_Partition(unread=unread)]
        self._bounds: list[bytes] = []  # the first key of each partition but the first
        self._taken: dict[bytes, Running] = {}  # their expiry is being proposed
        self._falls = pool.falls  # at the last `shed`

    def __len__(self) -> int:
        """The number of stored timers. It is off while a partition is unread."""
        return sum([one.stored for one in self._partitions])

    def __bool__(self) -> bool:
        """False only if no timer is stored."""
        return bool(self._taken) or any(one.live or not one.holds_all for one in self._partitions)

    def earliest(self) -> int | None:
        """The first deadline of the timers that are held."""
        return min([one.heap[0][0] for one in self._partitions if one.heap], default=None)

    def get(self, key: bytes) -> Running | None:
        """The key's timer, if it is held or taken."""
        return self._taken.get(key) or self._partitions[bisect_right(self._bounds, key)].live.get(key)

    def is_taken(self, key: bytes) -> bool:
        return key in self._taken

    def set(self, timer: Running, now: int, *, restarted: bool = False) -> None:
        """`restarted`: it replaces a timer, which may not have been held."""
        deadline, key, _ = timer
        at = bisect_right(self._bounds, key)
        partition = self._partitions[at]
        if (held := partition.live.pop(key, None)) is not None:
            partition.prune(1)
        partition.stored += not (self._taken.pop(key, None) or held or restarted)
        if deadline - now <= self._pool.near_ms and (deadline < partition.horizon or partition.unread):
            self._hold(partition, timer)
        elif deadline < partition.horizon:
            partition.horizon = deadline
        if len(partition.live) > PARTITION_MAX:
            self._cut(sorted(partition.live)[PARTITION_MAX // 2])
        elif partition.stored > PARTITION_MAX and not partition.holds_all:
            partition.unread = True  # reading divides it

    def _hold(self, partition: _Partition, timer: Running) -> None:
        pool = self._pool
        partition.live[timer[1]] = timer
        heappush(partition.heap, timer)
        pool.added += HELD_BYTES + len(timer[1])
        if len(partition.live) > pool.held + pool.held // 4 and pool.held < PARTITION_MAX:
            partition.trim(pool.held, pool.packed)

    def remove(self, key: bytes) -> None:
        """Note that a stored timer has ended."""
        self._taken.pop(key, None)
        at = bisect_right(self._bounds, key)
        partition = self._partitions[at]
        if partition.live.pop(key, None) is not None:
            partition.prune(1)
        partition.stored = max(0, partition.stored - 1)
        if not partition.stored and not partition.holds_all:
            partition.unread = True  # to confirm that it is empty
        elif self._bounds and partition.stored <= PARTITION_MAX // 16:
            self._join(max(0, at - 1))

    def take(self, now: int, limit: int) -> list[Running]:
        """Take held timers that are due, roughly oldest first. They stay taken until set, removed or put back."""
        taken: list[Running] = []
        due = [one for one in self._partitions if one.heap and one.heap[0][0] <= now]
        for partition in sorted(due, key=lambda one: one.heap[0]):
            heap, live, before = partition.heap, partition.live, len(taken)
            while len(taken) < limit and heap and heap[0][0] <= now:
                timer = heappop(heap)
                if live.get(timer[1]) is timer:
                    self._taken[timer[1]] = live.pop(timer[1])
                    taken.append(timer)
            partition.prune(len(taken) - before)
            if len(taken) == limit:
                break
        return taken

    def take_key(self, key: bytes) -> Running | None:
        """Take this key's timer if it is held, whether or not it is due."""
        partition = self._partitions[bisect_right(self._bounds, key)]
        if (timer := partition.live.pop(key, None)) is not None:
            partition.prune(1)
            self._taken[key] = timer
        return self._taken.get(key)

    def put_back(self, timers: Iterable[Running], deadline: int | None = None) -> None:
        """Undo `take` for those that are still taken, optionally with a later deadline."""
        for timer in timers:
            if self._taken.get(key := timer[1]) is timer:
                del self._taken[key]
                partition = self._partitions[bisect_right(self._bounds, key)]
                self._hold(partition, timer if deadline is None else (deadline, key, timer[2]))

    # -- reading the store

    @property
    def has_unread(self) -> bool:
        return any(one.unread for one in self._partitions)

    @property
    def is_counted(self) -> bool:
        """False while a partition awaits its first reading. One that is damaged has had it."""
        return not any(one.unread and not one.paused_until for one in self._partitions)

    def read_again(self, *, at_once: bool = False) -> None:
        for partition in self._partitions:
            partition.unread = True
            if at_once:
                partition.paused_until = 0

    def _wanting(self) -> list[tuple[int, int]]:
        """(time, index) of the partitions that must be read: the unread, and those that are running out of timers."""
        lead_ms, low = self._pool.near_ms // 4, self._pool.packed // 4
        return [
            (one.paused_until if one.unread else max(one.paused_until, one.horizon - lead_ms), at)
            for at, one in enumerate(self._partitions)
            if one.unread
            or (
                one.horizon != NEVER
                and (
                    len(one.live) + one.packed_count <= low
                    or (one.packed_at > one.horizon and (not one.heap or one.heap[0][0] > one.horizon))
                )
            )
        ]

    def _unpackable(self) -> list[_Partition]:
        """Those that hold few timers before the first packed one."""
        low = self._pool.held // 4
        return [
            one for one in self._partitions if one.packed and (len(one.live) <= low or one.heap[0][0] > one.packed_at)
        ]

    def read_at(self) -> int | None:
        """When `unpack` or `to_read` next has work, unless the queue changes."""
        times = [one.packed_at - UNPACK_LEAD_MS for one in self._unpackable()]
        return min(times + [time for time, _ in self._wanting()], default=None)

    def unpack(self, now: int, limit: int, is_stored: Callable[[Running], bool], *, keep_due: bool) -> int:
        """Hold up to `limit` packed timers that are nearly due, and return how many were looked up.

        With `keep_due`, those that are due are held beyond the pool's limit, and the caller must take them at once.
        """
        pool, left = self._pool, limit
        ready = [one for one in self._unpackable() if one.packed_at - UNPACK_LEAD_MS <= now]
        for partition in sorted(ready, key=lambda one: one.packed_at):
            timers = partition.unpacked()
            due = bisect_left(timers, (now + 1,)) if keep_due else 0
            count = min(left, due + pool.held, len(timers))
            try:
                found = [one for one in timers[:count] if is_stored(one)]
            except DamagedRecord:  # reading the partition meets it again, and isolates it
                partition.unread, partition.horizon = True, min(partition.horizon, partition.packed_at)
                partition.pack([])
                continue
            partition.fill([*partition.live.values(), *found])
            partition.pack([])
            partition.trim(min(due, count) + pool.held, pool.packed, timers[count:])
            pool.added += HELD_BYTES * len(found)
            if not (left := left - count):
                break
        return limit - left

    def to_read(self, now: int) -> tuple[bytes, bytes | None] | None:
        """The bounds of the partition to read now: one past its horizon, else an unread one, else the next one due."""
        ready = [(self._partitions[at], at) for time, at in self._wanting() if time <= now]
        if not ready:
            return None
        _, at = min([(min(one.horizon, now) if one.unread else one.horizon, at) for one, at in ready])
        return self._bounds[at - 1] if at else b"", self._bounds[at] if at < len(self._bounds) else None

    def on_read(self, start: bytes, stop: bytes | None, timers: list[Running], now: int, *, keep_due: bool) -> None:
        """Learn all timers from a partition's `start` to `stop`, or to its end. A held timer keeps an earlier deadline.

        For `keep_due`, see `unpack`.
        """
        pool, at = self._pool, bisect_right(self._bounds, start)
        old = self._partitions[at]
        if stop is not None:
            self._cut(stop)
            self._partitions[at + 1].stored = max(0, old.stored - len(timers))
        live, taken = self._partitions[at].live, self._taken
        found = [min(one, live.get(one[1], one)) for one in timers if one[1] not in taken]
        found.sort()
        due = bisect_left(found, (now + 1,)) if keep_due else 0
        near = bisect_left(found, (now + pool.near_ms + 1,))
        held = min(due + pool.held, near)
        self._partitions[at] = partition = _Partition(found[:held], horizon=min(found[near:], default=(NEVER,))[0])
        partition.trim(held, pool.packed, found[held:near])
        partition.stored, partition.paused_until = len(timers), now + READ_PAUSE_MS
        pool.added += HELD_BYTES * held + sum(map(len, partition.live)) + len(partition.packed)
        if at and self._partitions[at - 1].stored + len(timers) <= PARTITION_MAX // 2:
            self._join(at - 1, extra=due)

    def on_damage(self, start: bytes, key: bytes | None, retry_at: int) -> None:
        """Postpone the partition that begins at `start`, or only its damaged key if that is known."""
        at = bisect_right(self._bounds, start)
        if key is not None and start <= key and bisect_right(self._bounds, key) == at:
            if key > start:
                at = self._cut(key) + 1
            if self._bounds[at : at + 1] != [key + b"\0"]:
                self._cut(key + b"\0")
        self._partitions[at].unread, self._partitions[at].paused_until = True, retry_at

    # -- the pool

    def demands(self, now: int) -> Iterator[tuple[int, int]]:
        """For each partition, how many timers it could use memory for, and the bytes of a key."""
        for one in self._partitions:
            count = max(len(one.live) + one.packed_count, one.stored if one.horizon - now <= self._pool.near_ms else 0)
            packed_bytes = len(one.packed) // max(1, one.packed_count) - PACKED_BYTES
            yield count, max(packed_bytes, sum(map(len, one.live)) // max(1, len(one.live)))

    def shed(self) -> int:
        """Drop some timers after the pool's limits have fallen. Return the effort in timers; 0 once that is done."""
        pool, effort = self._pool, 0
        if self._falls != pool.falls:
            for partition in self._partitions:
                if len(partition.live) > pool.held + pool.held // 4 or partition.packed_count > pool.packed:
                    effort += len(partition.live) + partition.packed_count
                    partition.trim(pool.held, pool.packed)
                    if effort >= PARTITION_MAX:
                        return effort
            self._falls = pool.falls
        return effort

    # -- splits and merges

    def split(self, key: bytes) -> TimerQueue:
        """Move the timers from `key` on to a new queue."""
        self.put_back(list(self._taken.values()))
        at = self._cut(key)
        right = TimerQueue(self._pool)
        right._partitions, right._bounds = self._partitions[at + 1 :], self._bounds[at + 1 :]
        right._falls = self._falls
        del self._partitions[at + 1 :], self._bounds[at:]
        return right

    def absorb(self, key: bytes, right: TimerQueue) -> None:
        """Take over the timers of the range that begins at `key`."""
        if right:
            right.put_back(list(right._taken.values()))
            self._partitions += right._partitions
            self._bounds += [key, *right._bounds]
            self._falls = min(self._falls, right._falls)

    def dismantle(self) -> Iterator[None]:
        """Empty the queue now, and return steps that free its memory (`StateStore.free`)."""
        partitions, self._partitions, self._bounds, self._taken = self._partitions, [_Partition()], [], {}

        def steps() -> Iterator[None]:
            while partitions:
                partitions.pop()
                yield

        return steps()

    def _cut(self, key: bytes) -> int:
        """Begin a new partition at `key`, and return the index of the one before it."""
        at = bisect_right(self._bounds, key)
        whole = self._partitions[at]
        timers, unread, horizon = whole.live.values(), not whole.holds_all, min(whole.horizon, whole.packed_at)
        left = _Partition([one for one in timers if one[1] < key], horizon=horizon, unread=unread)
        right = _Partition([one for one in timers if one[1] >= key], horizon=horizon, unread=unread)
        if not unread:
            start = self._bounds[at - 1] if at else b""
            left.stored += sum([start <= one < key for one in self._taken])
        right.stored = max(0, whole.stored - left.stored)
        self._partitions[at : at + 1] = [left, right]
        self._bounds.insert(at, key)
        return at

    def _join(self, at: int, extra: int = 0) -> None:
        """Unite a partition with the next, unless one is unread or the result would be too large."""
        left, right = self._partitions[at : at + 2]
        if not (left.unread or right.unread or left.stored + right.stored > PARTITION_MAX):
            left.fill([*left.live.values(), *right.live.values()])
            left.stored += right.stored
            left.horizon = min(left.horizon, right.horizon)
            left.paused_until = max(left.paused_until, right.paused_until)
            left.trim(self._pool.held + extra, self._pool.packed, right.unpacked())
            del self._partitions[at + 1], self._bounds[at]
