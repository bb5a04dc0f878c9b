"""Numbered transactions in several keyspaces, and what a promoted cluster must have of them.

Each writer's transaction N adds its entry N, deletes entry N - KEPT and sets its counter to N. So the counter says
which entries must exist, and a lost write, a lost delete or half a transaction all show. A failover makes numbers
repeat, so a counter also names its term: the number of promotions before its write.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.client import Client, Transaction

LARGE, QUIET = "large", "quiet"
KEYSPACES = (DEFAULT_KEYSPACE_NAME, LARGE, QUIET)
WRITERS = (DEFAULT_KEYSPACE_NAME, DEFAULT_KEYSPACE_NAME, LARGE, QUIET)  # the keyspace of each
KEPT = 5
PAUSE_SECONDS = 0.05
QUIET_PAUSE_SECONDS = 5.0  # many intervals, in which its keyspace gets no cut
BALLAST = tuple(f"ballast/{number:02}".encode() for number in range(64))  # of LARGE, so that its base takes a while
BALLAST_VALUE_BYTES = 32 << 10
COUNTERS = b"z/", b"z0"
PROBE = b"!"  # ends the keys that are no part of the ledger


class Version(NamedTuple):
    term: int = 0
    number: int = 0

    def __str__(self) -> str:
        return f"transaction {self.number} of term {self.term}"


Records = Mapping[bytes, tuple[bytes, int]]
"""Of one keyspace, by key: the value, and its revision."""
State = dict[int, Version]
"""The counters, by writer. A cut has only those of its keyspace."""
EMPTY: State = dict.fromkeys(range(len(WRITERS)), Version())
Finding = tuple[str, str]
"""The kind of a violation, and its text."""


def _counter(writer: int) -> bytes:
    return COUNTERS[0] + b"%d" % writer


def _entry(writer: int, number: int) -> bytes:
    return f"{'adgknqtw'[(writer + number) % 8]}/{writer}/{number:09}".encode()


def _version(value: bytes | None) -> Version:
    return Version(*map(int, (value or b"").split()))


def state_of(keyspace: str, records: Records) -> State:
    writers = [writer for writer, name in enumerate(WRITERS) if name == keyspace]
    return {writer: _version(records.get(_counter(writer), (None,))[0]) for writer in writers}


def later(one: State, other: State) -> State:
    return one | {writer: max(version, one.get(writer, version)) for writer, version in other.items()}


def shortfall(state: State, least: State) -> str:
    """Empty unless one of the state's counters is older."""
    for writer, version in state.items():
        if version < least.get(writer, version):
            return f"writer {writer} of keyspace {WRITERS[writer]} is at {version}, not {least[writer]}"
    return ""


def check_contents(keyspace: str, records: Records, cut: Records | None) -> Iterator[Finding]:
    """`cut` is None if the keyspace need not equal one."""
    keys = {key for key in records if not key.endswith(PROBE)}
    if cut is not None:
        different = [key for key in {*keys, *cut} if not key.endswith(PROBE) and records.get(key) != cut.get(key)]
        if different:
            yield "not a cut", f"{len(different)} keys of {keyspace} differ from the cut, such as {min(different)!r}"
    expected = set(BALLAST if keyspace == LARGE else ())
    for writer, (_, last) in state_of(keyspace, records).items():
        expected |= {_entry(writer, number) for number in range(max(1, last - KEPT + 1), last + 1)}
        keys.discard(_counter(writer))
    if odd := expected ^ keys:
        yield "torn", f"{len(odd)} entries of {keyspace} contradict their counters, such as {min(odd)!r}"


class Ledger:
    def __init__(self) -> None:
        self.term = 0
        self.acknowledged = dict(EMPTY)  # on the active site
        self.attempted = EMPTY  # no site has anything later
        self.revisions = dict.fromkeys(KEYSPACES, 0)  # the highest that a client has seen on any site
        self.transactions = 0

    def begin_term(self, promoted: State) -> None:
        """The writers must have ended."""
        self.term, self.acknowledged = self.term + 1, dict(promoted)

    async def write(self, connect: Callable[..., Client]) -> None:
        """Until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for writer, keyspace in enumerate(WRITERS):
                tasks.create_task(self._connect(partial(connect, keyspace=keyspace), writer))

    async def _connect(self, connect: Callable[[], Client], writer: int) -> None:
        while True:
            with suppress(KVError):
                async with connect() as kv:
                    await self._write(kv, writer)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _write(self, kv: Client, writer: int) -> None:
        keyspace = WRITERS[writer]
        while True:
            with suppress(KVError):
                self.acknowledged[writer] = await kv.transact(partial(self._advance, writer))
                self.transactions += 1
                if (found := await kv.get_record(_counter(writer))) is not None:
                    self.revisions[keyspace] = max(self.revisions[keyspace], found.mod_revision)
            await asyncio.sleep(QUIET_PAUSE_SECONDS if keyspace == QUIET else PAUSE_SECONDS)

    async def _advance(self, writer: int, txn: Transaction) -> Version:
        version = Version(self.term, _version(await txn.get(_counter(writer))).number + 1)
        self.attempted = later(self.attempted, {writer: version})
        txn.put(_counter(writer), f"{version.term} {version.number}")
        txn.put(_entry(writer, version.number), "x")
        txn.delete(_entry(writer, max(0, version.number - KEPT)))
        return version

    async def progress(self, transactions: int) -> None:
        """Until every busy writer has added that many."""
        goal = {
            writer: Version(self.term, version.number + transactions)
            for writer, version in self.acknowledged.items()
            if WRITERS[writer] != QUIET
        }
        while shortfall(self.acknowledged, goal):  # noqa: ASYNC110
            await asyncio.sleep(PAUSE_SECONDS)

    def check_revisions(self, keyspace: str, revisions: Sequence[int]) -> Iterator[Finding]:
        """`revisions` are those of a new write in each shard."""
        if min(revisions) <= (seen := self.revisions[keyspace]):
            yield "token fell", f"a new write in {keyspace} got revision {min(revisions)}, after {seen}"
        self.revisions[keyspace] = max(seen, *revisions)
