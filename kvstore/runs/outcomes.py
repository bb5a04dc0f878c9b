"""Waits for a run to stop, or to publish a value. The client and the REST API share this, and set their own deadlines.

The changes of one revision arrive in key order: published values first, then the record, then the result.

Invariant: the outcome comes from the watch, because a short retention may delete it before another read.
Invariant: a wait concerns the run that it has found first, and never returns the outcome of a later one with that id.
"""

from kvstore.base.errors import Compacted, InvalidResumeToken
from kvstore.runs.keys import RunKeys
from kvstore.runs.records import STOPPED, Published, Run, decode
from kvstore.runs.streams import Reads, Source, run_of, value_at

Ending = tuple[Run, bytes]  # a finished or paused run, and its result if it has one
Publication = tuple[Run, bytes | None]  # a run, and the payload that it has published, if any

_ENDING_KEYS = 3  # record, refused and result


class Outcome:
    """One caller's reads of a run. Each method raises RunNotFound or UnreadableRecord.

    With `created_at`, they concern the run of that time, and raise RunReplaced if another has the id.
    """

    def __init__(self, run_id: str, created_at: int | None = None) -> None:
        self._run_id = run_id
        self._keys = RunKeys(run_id)
        self._created_at = created_at

    async def read_ending(self, store: Reads) -> Ending | None:
        """None if the run has not stopped."""
        keys = self._keys
        page = await store.scan_page(start=keys.record, end=keys.result + b"\0", limit=_ENDING_KEYS, reverse=False)
        values = {item.key: item.value for item in page.items}
        run = self._see(values.get(keys.record))
        return (run, values.get(keys.result, b"")) if run.status in STOPPED else None

    async def ending(self, source: Source, *, new: bool = False) -> Ending:
        """Wait until the run is finished or paused. `new` skips a read that would come too early."""
        while True:
            try:
                return (None if new else await self.read_ending(source)) or await self._watch_ending(source)
            except Compacted, InvalidResumeToken:
                new = False

    async def read_published(self, store: Reads, name: str) -> Publication:
        key = self._keys.published(name)
        run = self._see(await value_at(store, self._keys.record))  # first: a finished run has written all its values
        data = await value_at(store, key)
        if (record := await value_at(store, self._keys.record)) is not None or data is None:
            self._see(record)  # or a deletion could pass for a value that never came
        return run, None if data is None else decode(Published, data).value

    async def published(self, source: Source, name: str) -> Publication:
        """Wait until the run has a value under this name, or has stopped without one."""
        while True:
            try:
                found = await self.read_published(source, name)
                return found if is_settled(found) else await self._watch_published(source, name)
            except Compacted, InvalidResumeToken:
                continue

    async def _watch_ending(self, source: Source) -> Ending:
        keys, run = self._keys, None
        changes = await source.watch(keys.record, keys.result + b"\0")
        try:
            # It may have ended before the watch began. A get costs a node far less than the scan.
            ended = self._see(await value_at(source, keys.record)).status in STOPPED
            if ended and (ending := await self.read_ending(source)):
                return ending
            while True:
                for key, value in await changes.next():
                    if key == keys.record:
                        run = self._see(value)
                        if run.status in STOPPED and run.status != "completed":
                            return run, b""
                    elif key == keys.result and value and run:
                        return run, value
        finally:
            await changes.close()

    async def _watch_published(self, source: Source, name: str) -> Publication:
        keys = self._keys
        published = keys.published(name)
        changes = await source.watch(published, keys.record + b"\0")
        try:
            if is_settled(found := await self.read_published(source, name)):  # it may have come before the watch began
                return found
            run = found[0]
            while True:
                for key, value in await changes.next():
                    if key == published and value:
                        return run, decode(Published, value).value
                    if key == keys.record and (run := self._see(value)).status in STOPPED:
                        return run, None
        finally:
            await changes.close()

    def _see(self, record: bytes | None) -> Run:
        run = run_of(self._run_id, record, self._created_at)
        self._created_at = run.created_at
        return run


def is_settled(publication: Publication) -> bool:
    """Whether a wait for the value is over."""
    run, value = publication
    return value is not None or run.status in STOPPED
