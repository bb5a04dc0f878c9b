"""TOKEN:KEY, the text form of a fence: a write applies only while the create revision of KEY is TOKEN.

It is a query parameter because an older node refuses unknown parameters, but would ignore a header.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.api.rest.arguments import INT64_MAX, integer
from kvstore.base.errors import FenceLost, Invalid
from kvstore.operations import Compare, Get, Result, Scan, Txn, TxnDone, check_key


class Fence(NamedTuple):
    key: bytes
    token: int


def parse_fence(text: bytes) -> Fence:
    """Raises Invalid or TooLarge."""
    token, _, key = text.partition(b":")
    if not key:
        raise Invalid("a fence must be TOKEN:KEY, where TOKEN is the create revision of the lock's key")
    check_key(key)
    return Fence(key, integer(token.decode("latin-1"), "the fencing token", low=1, high=INT64_MAX))


def fence_in(query: Mapping[str, bytes]) -> Fence | None:
    return parse_fence(query["fence"]) if "fence" in query else None


def fenced(txn: Txn, fence: Fence | None) -> Txn:
    """Make the fence the first condition."""
    if fence is None:
        return txn
    if not all(isinstance(one, Get | Scan) for one in txn.otherwise):
        raise Invalid("with a fence, else may only read, because it also runs when the fence is lost")
    return replace(txn, conditions=[Compare(fence.key, "create_revision", "==", fence.token), *txn.conditions])


def unfenced(done: Result, fence: Fence | None) -> TxnDone:
    """The result of the transaction that was given to `fenced`. Raises FenceLost."""
    assert type(done) is TxnDone, f"a transaction returned {type(done).__name__}"
    if fence is None or done.failed is None:
        return done
    if done.failed == 0:
        raise FenceLost(f"the lock with fencing token {fence.token} is no longer held")
    return replace(done, failed=done.failed - 1)
