"""Serves a shard's scans and other heavy reads one operation at a time, so that small requests run in between.

A read enters this queue once it may be served. Any later state of the shard is at least as recent, so waiting here
weakens neither a linearizable read nor a stale one. The scheduler divides the time among keyspaces.

A read of the past must first go through all later history, a part at a time. It continues in this queue. If its caller
sent it again for each part, every part would wait for apply, and under bulk writes history would grow faster.

Invariant: `cost` is exactly the sum over the queued reads.
Invariant: reads of changes fill a window of their own, so scans and watches cannot have each other shed.
Invariant: frames take turns only while they hold less than HELD_BYTES_MAX of results. Then the first runs to its end,
           or until its reply is full.
"""

from collections import deque
from collections.abc import Callable, Sequence

import msgspec

from kvstore.base.errors import Code
from kvstore.base.limits import COST_BYTES, FRAME_COST_MAX, STREAM_REPLY_BYTES_MAX
from kvstore.operations import GetAt, Page, ReadChanges, ReadOperation, Result, encode, traits
from kvstore.operations.etcd import Range, Ranged
from kvstore.operations.snapshots import ScanAt
from kvstore.server.replica.admission import Admission
from kvstore.server.replica.environment import Environment
from kvstore.server.replica.requests import ReadRequest, refusal
from kvstore.server.state.etcd_reads import COUNT_KEYS
from kvstore.server.state.reader import REPLY_TOO_LARGE, STEP_KEYS
from kvstore.wire.stream import Refused

HELD_BYTES_MAX = STREAM_REPLY_BYTES_MAX
ITEM_BYTES = 32  # beside its key and value
REPEATS_MAX = 64  # then, or after half of its timeout, an unfinished read of the past returns to its caller
RANGE_COST_MAX = 4  # what the ranges of a frame may add to its cost if it is served in one step


def is_bulk(request: ReadRequest) -> bool:
    return request.cost > len(request.operations) + RANGE_COST_MAX


def lacks_no_change(request: ReadRequest, revision: int) -> bool:
    """Whether the frame asks for one range's changes, and a shard at this revision can answer without its history.

    Watches open with such a read, and check with it that their shard is reachable.
    """
    match request.operations:
        case [ReadChanges(pieces=[(_, reached)])]:
            return not 0 <= reached < revision
    return False


def is_unfinished(request: ReadRequest, results: Sequence[Result]) -> bool:
    """Whether the frame reads only the past, and one of its reads needs more history. Other reads should not wait
    for that."""
    operations = request.operations
    return all(map(_reads_past, operations)) and any(map(_continuation, operations, results))


class BulkRead(msgspec.Struct, gc=False, eq=False):
    request: ReadRequest
    age_ms: int  # of a stale read's data when it entered the queue
    reads_changes: bool  # a request that is refused or expires forgets its operations
    results: list[Result] = []
    size: int = 0  # of the results, encoded
    steps: int = 0
    repeats: int = 0


class BulkReads:
    __slots__ = ("_changes_cost", "_environment", "_held", "admission", "cost", "queue")

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self.admission = Admission()
        self.cost = 0
        self._changes_cost = 0  # the part of `cost` that reads changes
        self._held = 0  # bytes
        self.queue: deque[BulkRead] = deque()

    def has_room(self, request: ReadRequest) -> bool:
        return self.admission.admits(self._changes_cost if _reads_changes(request) else self.cost - self._changes_cost)

    def add(self, request: ReadRequest, age_ms: int) -> None:
        self.queue.append(read := BulkRead(request, age_ms, _reads_changes(request)))
        request.cost = min(request.cost, FRAME_COST_MAX)  # frames take turns, so a long one must not fill the window
        self._count(read, request.cost)

    def _count(self, read: BulkRead, cost: int) -> None:
        self.cost += cost
        if read.reads_changes:
            self._changes_cost += cost

    def step(
        self,
        keyspace: int,
        read: Callable[[ReadRequest, Sequence[ReadOperation]], list[Result] | Refused],
        finish: Callable[[BulkRead], None],
    ) -> None:
        """Execute the next part of the first frame."""
        head = self.queue[0]
        request = head.request
        part = _next_part(request.operations, len(head.results))
        results = None if request.reply is None else read(request, part)
        if isinstance(results, Refused):
            request.answer(results)
        elif results is not None:
            results = self._without_unfinished(head, results)
            size = sum(map(_size_of, results))
            self._environment.metrics.keyspace_cost[keyspace] += _work_of(results, size)
            head.results += results
            head.size += size
            self._held += size
            head.steps += 1
            if len(head.results) == len(request.operations):
                self._pop()
                return finish(head)
            if head.size <= STREAM_REPLY_BYTES_MAX:
                if self._held < HELD_BYTES_MAX:
                    self.queue.rotate(-1)
                return None
            request.answer(refusal(request.frame_id, Code.TOO_LARGE, REPLY_TOO_LARGE))
        if self.queue and self.queue[0] is head:  # otherwise the replica has stopped
            self._pop()
        return None

    def _without_unfinished(self, read: BulkRead, results: list[Result]) -> list[Result]:
        """The results of a part, up to the first read that should continue in a later step."""
        request, first = read.request, len(read.results)
        for at, result in enumerate(results):
            if (rest := _continuation(request.operations[first + at], result)) is not None:
                is_late = 2 * self._environment.clock.boot_ms() > request.arrived_ms + request.deadline_ms
                if is_late or read.repeats >= REPEATS_MAX or not all(map(_reads_past, request.operations)):
                    break
                read.repeats += 1
                request.operations = [*request.operations[: first + at], rest, *request.operations[first + at + 1 :]]
                return results[:at]
        return results

    def _pop(self) -> None:
        read = self.queue.popleft()
        request, now_ms = read.request, self._environment.clock.boot_ms()
        self._held -= read.size
        self._count(read, -request.cost)
        self.admission.on_done(request.cost, waited_ms=now_ms - request.arrived_ms, now_ms=now_ms)

    def refuse_all(self, code: Code, message: str) -> None:
        queue, self.queue = self.queue, deque()
        self.cost = self._changes_cost = self._held = 0
        for one in queue:
            one.request.answer(refusal(one.request.frame_id, code, message))


def _next_part(operations: Sequence[ReadOperation], first: int) -> Sequence[ReadOperation]:
    """One heavy operation, or a run of light ones."""
    part = operations[first : first + STEP_KEYS]
    for count, operation in enumerate(part):
        if traits.cost((operation,)) > 1:
            return part[: count or 1]
    return part


def _reads_changes(request: ReadRequest) -> bool:
    return type(request.operations[0]) is ReadChanges


def _reads_past(operation: ReadOperation) -> bool:
    return isinstance(operation, ScanAt | GetAt) or (type(operation) is Range and operation.revision > 0)


def _continuation(operation: ReadOperation, result: Result) -> ReadOperation | None:
    """What to read next, if the result only says that there is more history to go through."""
    if type(result) is int:
        return msgspec.structs.replace(operation, revision=result) if type(operation) is GetAt else None
    if type(result) is Ranged and type(operation) is Range:
        return operation if operation.revision and result.cursor == operation.start else None
    return operation if result is None and isinstance(operation, ScanAt) else None


def _size_of(result: Result) -> int:
    """About the encoded size. Pages are added up, since encoding one would copy it."""
    if isinstance(result, Page | Ranged):
        return sum([len(item.key) + len(item.value) + ITEM_BYTES for item in result.items])
    return len(encode(result))


def _work_of(results: list[Result], size: int) -> int:
    """What the reads turned out to cost. Before that, a range is assumed to fill its page."""
    return len(results) + sum(map(_scanned, results)) // traits.SCANNED_PER_COST + size // COST_BYTES


def _scanned(result: Result) -> int:
    if type(result) is Ranged:  # the store adds up most of a large count without examining the keys
        return min(result.count, len(result.items) + COUNT_KEYS)
    return getattr(result, "count", 0) or len(getattr(result, "items", ()))
