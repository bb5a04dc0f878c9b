"""An atomic batch: several operations, done together or not at all."""

from collections.abc import Awaitable, Iterable
from functools import partial
from operator import index
from typing import Any, Protocol, Self

from kvstore.base.errors import Conflict, Invalid, TooLarge
from kvstore.client.fence import Fence
from kvstore.client.keys import Key, Value, to_bytes
from kvstore.client.quantities import int64, ttl_ms
from kvstore.operations import Add, Batch, BatchDone, Cas, Delete, Found, Get, Put, TimedCas, TimedPut, check_key
from kvstore.operations.batches import batch_with, keeping_ttl

BatchOperation = Put | Add | Delete | Cas | Get


class BatchConflict(Conflict):
    """A batch condition failed and nothing was applied. `index` is the position of the failed operation."""

    def __init__(self, message: str, *, index: int, detail: Found | None) -> None:
        super().__init__(message, detail=detail)
        self.index = index

    def __reduce__(self) -> tuple[Any, ...]:
        """A process pool breaks on an exception that it cannot unpickle."""
        return partial(type(self), index=self.index, detail=self.detail), self.args, self.__dict__


class BatchOperations:
    """Collects operations. The methods can be chained."""

    def __init__(self) -> None:
        self.operations: list[BatchOperation] = []

    def put(self, key: Key, value: Value, *, ttl: float | None = None, keep_ttl: bool = False) -> Self:
        key, value = to_bytes(key), to_bytes(value)
        put = Put(0, key, value) if ttl is None else TimedPut(0, key, value, ttl_ms(ttl))
        self.operations.append(keeping_ttl(put) if keep_ttl else put)
        return self

    def incr(self, key: Key, delta: int = 1) -> Self:
        """As `Transaction.incr`. Its result is the revision of the write, not the sum."""
        self.operations.append(Add(0, to_bytes(key), int64("delta", delta)))
        return self

    def delete(self, key: Key) -> Self:
        self.operations.append(Delete(0, to_bytes(key)))
        return self

    def get(self, key: Key) -> Self:
        self.operations.append(Get(0, to_bytes(key)))
        return self

    def cas(
        self,
        key: Key,
        value: Value | None,
        *,
        revision: int | None = None,
        expected: Value | None = None,
        absent: bool = False,
        ttl: float | None = None,
        keep_ttl: bool = False,
    ) -> Self:
        """As `Client.cas`."""
        cas = make_cas(key, value, revision=revision, expected=expected, absent=absent, ttl=ttl)
        self.operations.append(keeping_ttl(cas) if keep_ttl else cas)
        return self


class CommitBatch(Protocol):
    def __call__(
        self, operations: Iterable[BatchOperation], *, fence: Fence | None = None, timeout: float | None = None
    ) -> Awaitable[BatchDone]: ...


class BatchBuilder(BatchOperations):
    """`await kv.batch().cas("a", None, expected="1").put("b", "1").commit()`"""

    def __init__(self, commit: CommitBatch, fence: Fence | None = None) -> None:
        super().__init__()
        self._commit = commit
        self._fence = fence

    async def commit(self, *, fence: Fence | None = None, timeout: float | None = None) -> BatchDone:
        """Apply the batch atomically. Raises BatchConflict if a condition fails, FenceLost or IncrementRefused."""
        return await self._commit(self.operations, fence=self._fence if fence is None else fence, timeout=timeout)


def make_cas(
    key: Key,
    value: Value | None,
    *,
    revision: int | None,
    expected: Value | None,
    absent: bool,
    ttl: float | None = None,
) -> Cas:
    """Raises Invalid unless exactly one condition is given."""
    if (revision is not None) + (expected is not None) + absent != 1:
        raise Invalid("a compare-and-set needs exactly one of revision=, expected= and absent=True")
    cas = Cas(
        0,
        to_bytes(key),
        None if value is None else to_bytes(value),
        0 if absent else None if revision is None else index(revision),
        None if expected is None else to_bytes(expected),
    )
    if ttl is None:
        return cas
    if value is None:
        raise Invalid("a compare-and-set that deletes the key cannot have a TTL")
    return TimedCas(0, cas.key, cas.value, cas.revision, cas.expected, ttl_ms(ttl))


def make_batch(operations: Iterable[BatchOperation], *, operations_max: int, value_bytes_max: int) -> Batch:
    """Build and validate a batch before it is sent. Raises Invalid or TooLarge."""
    batch = batch_with(0, operations)
    if not 0 < len(batch.operations) <= operations_max:
        raise Invalid(f"a batch must have 1 to {operations_max} operations, not {len(batch.operations)}")
    for operation in batch.operations:
        if not isinstance(operation, (Put, Delete, Cas, Get, Add)):
            raise Invalid(f"a batch accepts only Put, Add, Delete, Cas and Get, not {type(operation).__name__}")
        if not isinstance(operation.key, bytes):
            raise TypeError(
                f"the key of a {type(operation).__name__} must be bytes, not {type(operation.key).__name__}"
            )
        check_key(operation.key)
        if isinstance(operation, Put):
            check_size(operation.value, value_bytes_max)
        elif isinstance(operation, Cas):
            check_cas(operation, value_bytes_max)
    return batch


def check_cas(operation: Cas, value_bytes_max: int) -> None:
    """Raises Invalid or TooLarge."""
    if (operation.revision is None) == (operation.expected is None):
        raise Invalid("a compare-and-set needs exactly one of revision and expected value")
    if operation.revision is not None and not 0 <= operation.revision < 1 << 63:
        raise Invalid("a revision must be between 0 and 2^63 - 1")
    check_size(operation.value or b"", value_bytes_max)
    check_size(operation.expected or b"", value_bytes_max)


def check_size(value: bytes, value_bytes_max: int) -> None:
    if len(value) > value_bytes_max:
        raise TooLarge(f"the value has {len(value)} bytes; at most {value_bytes_max} are allowed")
