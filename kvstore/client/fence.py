"""Fences: conditions that make a write depend on still holding a lock."""

from typing import Protocol

from kvstore.client.keys import Key, checked_key
from kvstore.client.quantities import int64
from kvstore.operations import batches


class Fence(Protocol):
    """The argument of `fence=`, such as a held lock. It holds while the create revision of `key` equals `token`."""

    @property
    def key(self) -> Key: ...
    @property
    def token(self) -> int: ...


def checked_fence(fence: Fence | None) -> batches.Fence | None:
    if fence is None:
        return None
    if not (hasattr(fence, "key") and hasattr(fence, "token")):
        raise TypeError(f"a fence needs `key` and `token` attributes, as a held Lock has, not {type(fence).__name__}")
    # A token of 0 would hold exactly when the key is missing.
    return batches.Fence(checked_key(fence.key), int64("a fencing token", fence.token, 1))
