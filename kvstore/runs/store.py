"""Reads the keys of a run."""

from bisect import insort
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Protocol

from kvstore.base.time_corrections import Corrections
from kvstore.operations import Condition, Delete, Found, Item, Page, TxnDone, TxnOperation
from kvstore.runs.errors import RunNotFound, RunReplaced, UnreadableRecord
from kvstore.runs.generations import leftover_test
from kvstore.runs.keys import RunKeys, prefix_end, unescape
from kvstore.runs.records import Entry, Message, Published, Run, StreamHead, decode
from kvstore.runs.transitions import Stored, unchanged

_SENT_AT = attrgetter("sent_at")


class Store(Protocol):
    """One keyspace. A Client has these methods. `scan_page` reads from one shard."""

    @property
    def time_corrections(self) -> Corrections: ...

    async def get_record(self, key: bytes, /) -> Found | None: ...

    async def scan_page(
        self, *, start: bytes, end: bytes, limit: int, reverse: bool, keys_only: bool = False
    ) -> Page: ...

    async def txn(
        self, conditions: Iterable[Condition], then: Iterable[TxnOperation], otherwise: Iterable[TxnOperation], /
    ) -> TxnDone: ...


class Attempt(Protocol):
    """One attempt of a caller's transaction."""

    @property
    def now(self) -> int:
        """The store's time when this was first asked."""

    async def fetch(self, keys: Iterable[bytes]) -> None:
        """Must precede `read` and `tally` of these keys."""

    def read(self, key: bytes) -> Found | None:
        """It sees the attempt's writes, and the commit validates it."""

    def tally(self, key: bytes) -> tuple[int, int]:
        """The key's stored version, which the commit does not validate, and how often this attempt has counted it."""

    def write(self, operations: Sequence[TxnOperation], counted: bytes, limit: int) -> None:
        """Also adds 1 to the version of `counted`. The commit fails if that would pass `limit`. Raises TooLarge."""

    async def commit_apart(self, conditions: list[Condition], then: list[TxnOperation]) -> None:
        """Commit at once, whatever becomes of the attempt."""


async def scan(
    store: Store, prefix: bytes, *, start: bytes | None = None, end: bytes | None = None, keys_only: bool = False
) -> AsyncIterator[Item]:
    cursor: bytes | None = start or prefix
    while cursor is not None:
        page = await store.scan_page(
            start=cursor, end=end or prefix_end(prefix), limit=1_000, reverse=False, keys_only=keys_only
        )
        for item in page.items:
            yield item
        cursor = page.cursor


async def find(store: Store, run_id: str) -> Stored | None:
    """The run's record, if any. Raises UnreadableRecord."""
    found = await store.get_record(RunKeys(run_id).record)
    if found is None:
        return None
    stored = Stored.of(found.value)
    if stored.run.id != run_id:
        raise UnreadableRecord(f"the record of run {run_id!r} has another id")
    return stored


async def find_readable(store: Store, run_id: str | None) -> Stored | None:
    """For ids that come from other keys: a foreign key or a damaged record counts as no run."""
    try:
        return await find(store, run_id) if run_id else None
    except UnreadableRecord:
        return None


async def require(store: Store, run_id: str) -> Stored:
    return existing(run_id, await find(store, run_id))


def existing(run_id: str, stored: Stored | None) -> Stored:
    if stored is None or stored.run.deleting:
        raise missing(run_id)
    return stored


def missing(run_id: str) -> RunNotFound:
    return RunNotFound(f"run {run_id!r} does not exist")


def same(run: Run, created_at: int | None) -> Run:
    """Raises RunReplaced if the caller means a run of another time of creation. None means whichever has the id.

    The nonce cannot tell runs apart, because each generation has its own.
    """
    if created_at is not None and run.created_at != created_at:
        raise RunReplaced(f"run {run.id!r} was deleted, and another run has its id")
    return run


async def delete_unchanged(store: Store, item: Item) -> None:
    await store.txn([unchanged(item.key, item)], [Delete(0, item.key)], [])


@dataclass(slots=True)
class Contents:
    """What an execution needs from a run's key group."""

    input: bytes | None = None
    is_closed: bool = False  # to signals
    owner: Item | None = None  # its create_revision is the token for `fence=`
    journal: dict[str, Entry] = field(default_factory=dict)  # by position
    inbox: list[Message] = field(default_factory=list)  # in order of arrival, and within a transaction by `sent_at`
    published: dict[str, tuple[int, int, int]] = field(default_factory=dict)  # the stamp of each name's value
    streams: dict[str, StreamHead] = field(default_factory=dict)  # by name

    @classmethod
    def of(cls, keys: RunKeys, items: Iterable[Item]) -> Contents:
        """Raises UnreadableRecord."""
        contents, revision, tied = cls(), 0, 0
        for item in sorted(without_leftovers(keys, items), key=lambda item: item.create_revision):
            if item.key.startswith(keys.journal):
                entry = decode(Entry, item.value)
                contents.journal[entry.position] = entry
            elif item.key.startswith(keys.inbox):
                if item.create_revision != revision:
                    revision, tied = item.create_revision, len(contents.inbox)
                insort(contents.inbox, decode(Message, item.value), lo=tied, key=_SENT_AT)
            elif item.key == keys.input:
                contents.input = item.value
            elif item.key == keys.owner:
                contents.owner = item
            elif item.key == keys.closed:
                contents.is_closed = True
            elif item.key.startswith(keys.publications) and (name := unescape(item.key[len(keys.publications) :])):
                contents.published[name] = decode(Published, item.value).stamp
            elif item.key.startswith(keys.streams) and (name := unescape(item.key[len(keys.streams) :])):
                contents.streams[name] = decode(StreamHead, item.value)
        return contents


def without_leftovers(keys: RunKeys, items: Iterable[Item]) -> list[Item]:
    """The items of a run's key group, except those of its previous generation."""
    items = list(items)
    if not any(item.key == keys.leftovers for item in items):
        return items
    leftover = leftover_test(keys, next((item.value for item in items if item.key == keys.seen), None))
    return [item for item in items if item.key != keys.leftovers and not leftover(item.key)]


async def read_inbox(
    store: Store, keys: RunKeys, keep: Callable[[Item], bool] = lambda _: True
) -> tuple[int, list[Message]]:
    """The `wake` argument for `suspend`, and the messages that it covers, in order of arrival."""
    wake = await store.get_record(keys.wake)
    if wake is None:
        return 0, []
    # A scan of several pages could see a later message and miss an earlier one.
    items = [item async for item in scan(store, keys.inbox) if item.create_revision <= wake.mod_revision and keep(item)]
    return wake.version, Contents.of(keys, items).inbox
