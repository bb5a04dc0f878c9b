"""Reads of a key's past."""

from kvstore.base.errors import Unavailable
from kvstore.base.limits import SCAN_KEYS_MAX
from kvstore.client.answers import unexpected, unwrap
from kvstore.client.dispatch.submitter import Submitter
from kvstore.client.keys import Key, checked_key
from kvstore.client.quantities import int64
from kvstore.operations import Change, Found, GetAt, HistoryPage, KeyHistory
from kvstore.wire.stream import LINEARIZABLE


async def read_at(
    submitter: Submitter, key: bytes, revision: int, max_staleness: float | None, timeout: float | None
) -> Found | None:
    """A shard searches a bounded part of its history per request, so this may take several, within one timeout."""
    revision = int64("revision", revision, 0)
    # The client's default read mode does not apply: a stale replica may not have reached the revision.
    mode = LINEARIZABLE if max_staleness is None else submitter.mode(max_staleness)
    deadline = submitter.deadline(timeout)
    while True:
        left = deadline - submitter.loop.time()
        result = unwrap(await submitter.submit(GetAt(0, key, revision), key, mode, None, left))
        if result is None or type(result) is Found:
            return result
        if type(result) is not int or result <= revision:
            raise unexpected(result)
        revision = result


class HistoryReader:
    """Pages through a key's retained changes, newest first."""

    def __init__(self, key: Key, limit: int | None, timeout: float | None) -> None:
        self._key = checked_key(key)
        self._left = 1 << 63 if limit is None else int64("limit", limit, 0)
        self._timeout = timeout
        self._before = 0

    @property
    def more(self) -> bool:
        return self._left > 0

    async def read(self, submitter: Submitter) -> list[Change]:
        operation = KeyHistory(0, self._key, self._before, min(self._left, SCAN_KEYS_MAX))
        page = await submitter.submit(operation, self._key, LINEARIZABLE, None, self._timeout)
        if type(page) is not HistoryPage:
            raise unexpected(page)
        if page.cursor is None:
            self._left = 0
        elif page.cursor <= 0 or 0 < self._before <= page.cursor:
            raise Unavailable("the history cursor did not advance")
        else:
            self._before = page.cursor
            self._left -= len(page.changes)
        return page.changes
