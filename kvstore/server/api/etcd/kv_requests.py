"""Validates KV requests in etcd's order, and translates them into operations. The functions raise RpcError."""

from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import Literal

from kvstore.operations import Compare
from kvstore.operations.etcd import CompareRange, NestedTxn, PutAll, Range, Remove, SortTarget, Update
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.convert import key_range
from kvstore.server.api.etcd.request_limits import RequestLimits
from kvstore.server.api.etcd.rpc import Call, Message, RpcError, Status
from kvstore.server.resources.long_work import Steps

SHORT_COMPARISONS_MAX = 4

_CompareTarget = Literal["version", "create_revision", "mod_revision", "value", "lease"]

# Indexed by the values of the protobuf enums.
SORT_TARGETS: tuple[SortTarget, ...] = ("key", "version", "create_revision", "mod_revision", "value")
_COMPARE_TARGETS: tuple[_CompareTarget, ...] = ("version", "create_revision", "mod_revision", "value", "lease")
_OPERATORS: tuple[Literal["==", ">", "<", "!="], ...] = ("==", ">", "<", "!=")

_PUT, _KEY, _VALUE = attrgetter("request_put"), attrgetter("key"), attrgetter("value")
_OPTIONS = attrgetter("lease", "prev_kv", "ignore_value", "ignore_lease")

Step = Range | Update | Remove | NestedTxn


def check_size(call: Call, size: int) -> None:
    if size > call.limits.write_bytes:
        raise errors.TOO_LARGE()


def to_range(request: Message) -> Range:
    if not (key := request.key):
        raise errors.EMPTY_KEY()
    if len(request.ListFields()) == 1:  # a plain get
        return Range(0, key, key + b"\0")
    operation = Range(0, *key_range(key, request.range_end))
    order, target = request.sort_order, request.sort_target
    if not (0 <= order <= pb.RangeRequest.DESCEND and 0 <= target < len(SORT_TARGETS)):
        raise errors.INVALID_SORT()
    operation.limit = min(max(0, request.limit), 1 << 62)
    operation.revision = max(0, request.revision)
    operation.keys_only = request.keys_only and target != pb.RangeRequest.VALUE  # merging parts needs the values
    operation.count_only = request.count_only
    operation.filters = _filters(request)
    if sorts_first_keys_only(request):
        operation.limit += 1
    else:
        operation.sort, operation.descending = SORT_TARGETS[target], order == pb.RangeRequest.DESCEND
    return operation


def sorts_first_keys_only(request: Message) -> bool:
    """Given a sort target and a limit but no order or filter, etcd sorts only the first `limit + 1` keys."""
    return bool(request.sort_target and request.limit > 0 and not request.sort_order and _filters(request) is None)


def _filters(request: Message) -> tuple[int, int, int, int] | None:
    mod = request.min_mod_revision, request.max_mod_revision
    bounds = (*mod, request.min_create_revision, request.max_create_revision)
    return bounds if any(bounds) else None


def to_update(request: Message) -> Update:
    update = Update(request.key, request.value, request.lease, request.prev_kv)
    if not update.key:
        raise errors.EMPTY_KEY()
    if request.ignore_value:
        if update.value:
            raise errors.VALUE_PROVIDED()
        update.value = None
    if request.ignore_lease:
        if update.lease:
            raise errors.LEASE_PROVIDED()
        update.lease = None
    return update


def to_remove(request: Message) -> Remove:
    if not request.key:
        raise errors.EMPTY_KEY()
    return Remove(*key_range(request.key, request.range_end), request.prev_kv)


def to_txn(request: Message, limits: RequestLimits) -> Steps[NestedTxn]:
    txn = _TxnTranslator(limits.txn_steps).translate(request, limits.txn_operations)
    yield from _check_duplicates(txn.then)
    yield from _check_duplicates(txn.otherwise)
    return txn


def to_short_txn(request: Message, limits: RequestLimits) -> NestedTxn | None:
    """The result of `to_txn` if the transaction names only single keys at the current revision, writes one of them if
    its few comparisons hold, and otherwise has at most one operation."""
    compare, success, failure = request.compare, request.success, request.failure
    comparisons, alternatives = len(compare), len(failure)
    if (
        comparisons > SHORT_COMPARISONS_MAX
        or comparisons > limits.txn_operations
        or len(success) != 1
        or alternatives > 1
    ):
        return None
    conditions = []
    for at in range(comparisons):  # iterating over a repeated field ends with a slow IndexError
        conditions.append(condition := _to_condition(compare[at]))
        if type(condition) is not Compare:
            return None
    if (then := _single_key_step(success[0])) is None or type(then) is Range:
        return None
    if not alternatives:
        return NestedTxn(0, conditions, [then])
    otherwise = _single_key_step(failure[0])
    return None if otherwise is None else NestedTxn(0, conditions, [then], [otherwise])


def to_put_all(request: Message, limits: RequestLimits) -> PutAll | None:
    """None unless the transaction is valid, and does nothing but put keys without options."""
    if not 0 < len(request.success) <= limits.txn_operations or request.compare or request.failure:
        return None
    puts = list(map(_PUT, request.success))
    keys = list(map(_KEY, puts))  # empty for any other operation
    if not all(keys) or len(set(keys)) < len(keys) or any(map(any, map(_OPTIONS, puts))):
        return None
    return PutAll(0, keys, list(map(_VALUE, puts)))


def _single_key_step(request: Message) -> Step | None:
    kind = request.WhichOneof("request")
    if kind == "request_put":
        return to_update(request.request_put)
    if kind == "request_range":
        read = to_range(asked := request.request_range)
        return None if read.revision or asked.range_end or asked.sort_target else read
    if kind == "request_delete_range" and not request.request_delete_range.range_end:
        return to_remove(request.request_delete_range)
    return None


class _TxnTranslator:
    def __init__(self, steps_max: int) -> None:
        self._steps_left = steps_max

    def translate(self, request: Message, allowed: int) -> NestedTxn:
        """A transaction's longest list counts against the lists of those nested in it."""
        compare, success, failure = request.compare, request.success, request.failure
        lengths = len(compare), len(success), len(failure)
        allowed -= max(lengths)
        self._steps_left -= sum(lengths)
        if allowed < 0 or self._steps_left < 0:
            raise errors.TOO_MANY_OPERATIONS()
        conditions = list(map(_to_condition, compare))
        then = [self._step(one, allowed) for one in success]
        return NestedTxn(0, conditions, then, [self._step(one, allowed) for one in failure])

    def _step(self, request: Message, allowed: int) -> Step:
        match request.WhichOneof("request"):
            case "request_put":
                return to_update(request.request_put)
            case "request_range":
                return to_range(request.request_range)
            case "request_delete_range":
                return to_remove(request.request_delete_range)
            case "request_txn":
                return self.translate(request.request_txn, allowed)
            case _:
                raise errors.KEY_NOT_FOUND()


def _to_condition(compare: Message) -> Compare:
    key, number, result = compare.key, compare.target, compare.result
    if not key:
        raise errors.EMPTY_KEY()
    if not (0 <= number < len(_COMPARE_TARGETS) and 0 <= result < len(_OPERATORS)):
        raise RpcError(Status.INVALID_ARGUMENT, "kvstore: unknown comparison target or result")
    target, operator = _COMPARE_TARGETS[number], _OPERATORS[result]
    if not compare.range_end:
        return Compare(key, target, operator, getattr(compare, target))
    start, end = key_range(key, compare.range_end)
    return CompareRange(start, target, operator, getattr(compare, target), end)


def _check_duplicates(branch: Sequence[Step]) -> Steps[tuple[set[bytes], list[Remove]]]:
    """Refuse a branch that may put a key twice, or put and delete it. Return all that it may put and delete.

    Like etcd, this overlooks unbounded deletes, and a nested delete that follows a nested put. Each nested transaction
    is a step, because it is compared with all the deletes before it.
    """
    written: set[bytes] = set()
    removes = [step for step in branch if isinstance(step, Remove)]

    def claim(keys: list[bytes]) -> None:
        count = len(written) + len(keys)
        written.update(keys)
        if len(written) < count or (keys and removes and _any_removed(sorted(keys), removes)):
            raise errors.DUPLICATE_KEY()

    for step in branch:
        if isinstance(step, NestedTxn):
            then_keys, then_removes = yield from _check_duplicates(step.then)
            other_keys, other_removes = yield from _check_duplicates(step.otherwise)
            claim(list(then_keys | other_keys))
            removes += then_removes + other_removes
            yield None
    claim([step.key for step in branch if isinstance(step, Update)])
    return written, removes


def _any_removed(keys: list[bytes], removes: list[Remove]) -> bool:
    """The keys are sorted."""
    return any(one.start <= keys[-1] and keys[bisect_left(keys, one.start)] < one.end for one in removes)
