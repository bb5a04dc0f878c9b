"""`observe`: a view of all the keys of a prefix."""

import os
from functools import partial

from kvstore.client import Client, SyncClient
from kvstore.queues.settings import checked_count
from kvstore.recipes.arguments import encoded
from kvstore.recipes.local_copy import keep
from kvstore.recipes.prefix_copy import PrefixCopy
from kvstore.recipes.view import View

BYTES_DEFAULT = 256 * 2**20
BYTES_MAX = 2**40


def observe[C: Client | SyncClient](
    kv: C, prefix: bytes | str, *, max_bytes: int = BYTES_DEFAULT
) -> View[C, dict[bytes, bytes]]:
    """Return a live view of the keys that start with `prefix`, as a read-only dict from whole keys to values.

    A dict that you hold never changes. If the copy needs more than `max_bytes`, the view ends with TooLarge.
    """
    return _PrefixView(kv, encoded(prefix), checked_count("max_bytes", max_bytes, BYTES_MAX))


class _PrefixView[C: Client | SyncClient](View[C, dict[bytes, bytes]]):
    def __init__(self, kv: C, prefix: bytes, bytes_max: int) -> None:
        super().__init__(kv)
        self._prefix = prefix
        self._new_copy = partial(PrefixCopy, bytes_max)
        self._copy = self._new_copy()

    async def _follow(self, kv: Client, timeout: float | None) -> None:
        await keep(kv, self._new_copy, self._update, prefix=self._prefix, timeout=timeout, whole_commits=True)

    def _latest(self) -> dict[bytes, bytes]:
        if self._opened_by not in (None, os.getpid()):  # nothing updates the copy here, and its lock may be taken
            raise RuntimeError("this view was opened before the fork: open a new one in this process")
        return self._copy.snapshot()

    def _update(self, copy: PrefixCopy) -> bool:
        changed = copy.commit()
        if copy is not self._copy:  # a new listing is complete
            changed, self._copy = not self._version or copy.values != self._copy.values, copy
        self._report(changed=changed)
        return False
