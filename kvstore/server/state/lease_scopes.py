"""Counts the keys on a lease's list that lie outside a caller's prefixes.

A long list is read once for each set of prefixes. Its count is then kept up to date in memory, so that renewing the
lease or attaching a key takes constant time.

Invariant: a kept count equals the one that reading the list would give, so apply does not depend on what is kept.
"""

import sys

from kvstore.operations.leases import LEASE_PAGE_MAX
from kvstore.server.state.data import ShardData
from kvstore.server.state.key_groups import group_end
from kvstore.server.state.lease_records import parse_entry
from kvstore.storage.planes import LEASES

KEPT_KEYS_MIN = 16  # a list of up to this many is read every time
KEPT_SCOPES_MAX = 16  # per lease


class OutsideKeys:
    def __init__(self, store: ShardData) -> None:
        self._store = store
        self._kept: dict[bytes, dict[tuple[bytes, ...], int]] = {}  # by full home key, then prefixes

    def exist(self, home: bytes, listed: int, prefixes: tuple[bytes, ...]) -> bool:
        """`listed` is the length of the list. Its first entries suffice to refuse a stranger."""
        if prefixes not in self._kept.get(home, {}):
            if listed and self._read(home, prefixes, KEPT_KEYS_MIN):
                return True
            if listed <= KEPT_KEYS_MIN:
                return False
        counts = self._kept.setdefault(home, {})
        count = counts.pop(prefixes) if prefixes in counts else self._read(home, prefixes, listed)
        counts[prefixes] = count
        if len(counts) > KEPT_SCOPES_MAX:
            del counts[next(iter(counts))]  # the least recently used
        return count > 0

    def note(self, home: bytes, key: bytes, change: int) -> None:
        """Call with 1 when a user key joins the list, and with -1 when it leaves."""
        counts = self._kept.get(home, {})
        for prefixes in counts:
            if not key.startswith(prefixes):
                counts[prefixes] += change

    def forget(self, home: bytes) -> None:
        self._kept.pop(home, None)

    def _read(self, home: bytes, prefixes: tuple[bytes, ...], entries: int) -> int:
        """The count among the list's first entries."""
        start, end, count = LEASES + home + b"\0", LEASES + group_end(home), 0
        while entries > 0:
            pairs, _ = self._store.scan(start, end, limit=min(entries, LEASE_PAGE_MAX), bytes_max=sys.maxsize)
            count += sum([not parse_entry(record)[1].startswith(prefixes) for _, record in pairs])
            if len(pairs) < LEASE_PAGE_MAX:
                break
            start, entries = pairs[-1][0] + b"\0", entries - len(pairs)
        return count
