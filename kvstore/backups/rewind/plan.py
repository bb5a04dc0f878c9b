"""Compares a range at a past moment with the present, and keeps the writes that would turn one into the other.

Invariant: the plan is complete before anything is written, and holds the values. Writing it needs neither the history
           nor the archive, so history that expires meanwhile does no harm.
Invariant: values are compared, never revisions. A rewound key therefore counts as unchanged in a rerun, and the past
           may come from another keyspace of the same name.
"""

import re
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple, Self

import msgspec

from kvstore.backup_format.scratch import Scratch
from kvstore.base.errors import LeaseNotFound
from kvstore.base.limits import MIB
from kvstore.remote.overload import patiently
from kvstore.remote.reporting import Progress
from kvstore.runs.keys import ROOT as WORKFLOWS

if TYPE_CHECKING:
    from kvstore.client import Client, Snapshot

EXPIRY_SLACK_SECONDS = 60.0  # expiry times are estimates; closer ones count as equal
SAMPLES_MAX = 5  # per outcome
LEASES_CACHED_MAX = 100_000
BLOCK_ROWS = 1_000
BLOCK_BYTES = 1 * MIB
_QUEUE_KEY = re.compile(rb"/\{queue(?:-[0-9a-f]{2})?\}/")  # see kvstore/recipes
_LOCK_KEY = re.compile(rb"/\{(?:lock|election)\}/")

Outcome = Literal[
    "revive", "overwrite", "delete", "unchanged", "kept", "expired", "leased", "workflows", "queues", "locks"
]
"""What happens to a key. "kept" exists now and differs, but only deleted keys were asked for."""
ACTIONS: tuple[Outcome, ...] = ("revive", "overwrite", "delete")
SKIPS: tuple[Outcome, ...] = ("kept", "expired", "leased", "workflows", "queues", "locks")


class State(NamedTuple):
    """A key at one moment."""

    key: bytes
    value: bytes
    expires: float = 0  # when its TTL ends, by `Client.time`; 0 = it has none
    lease: int = 0
    revision: int = 0  # only of the present


class Write(msgspec.Struct, array_like=True, gc=False, frozen=True):
    key: bytes
    value: bytes | None  # None = delete
    revision: int  # the key's at the preview; 0 = it was absent
    expires: float = 0
    lease: int = 0

    @property
    def action(self) -> Outcome:
        return "delete" if self.value is None else "overwrite" if self.revision else "revive"


class Writes:
    """Keeps at most one block in memory. Methods raise ScratchFailed."""

    def __init__(self) -> None:
        self.file = Scratch(list[Write])
        self._block: list[Write] = []
        self._bytes = 0

    def add(self, write: Write) -> None:
        self._block.append(write)
        self._bytes += len(write.key) + len(write.value or b"")
        if len(self._block) >= BLOCK_ROWS or self._bytes >= BLOCK_BYTES:
            self.file.write(self._block)
            self._block, self._bytes = [], 0

    def blocks(self) -> Iterator[list[Write]]:
        yield from self.file
        yield self._block


@dataclass(frozen=True, kw_only=True)
class Selection:
    deleted_only: bool = False
    include_leased: bool = False
    include_workflows: bool = False
    include_queues: bool = False


def decide(then: State | None, now: State | None, selection: Selection, clock: float) -> Outcome:
    """At least one of the states is given."""
    if then and now and _same(then, now):
        return "unchanged"
    if now and selection.deleted_only:
        return "kept"
    states = [one for one in (then, now) if one]
    key, leased = states[0].key, any(one.lease for one in states)
    if key.startswith(WORKFLOWS) and not selection.include_workflows:
        return "workflows"
    if _QUEUE_KEY.search(key) and not selection.include_queues:
        return "queues"
    if leased and _LOCK_KEY.search(key):
        return "locks"  # deleting it would admit a second holder, and nobody would release a revived one
    if leased and not selection.include_leased:
        return "leased"
    if then is None:
        return "delete"
    if 0 < then.expires <= clock:
        return "expired"  # if the key exists, its owner has renewed it since
    return "overwrite" if now else "revive"


def _same(then: State, now: State) -> bool:
    return (then.value, then.lease) == (now.value, now.lease) and abs(then.expires - now.expires) < EXPIRY_SLACK_SECONDS


class RewindPlan:
    """A context manager, since it owns temporary files."""

    def __init__(self, client: Client, selection: Selection) -> None:
        self._client = client
        self._selection = selection
        self._leases: dict[int, bool] = {}  # whether each is alive
        self.puts = Writes()
        self.deletes = Writes()
        self.counts: Counter[Outcome] = Counter()
        self.samples: dict[Outcome, list[bytes]] = {outcome: [] for outcome in (*ACTIONS, *SKIPS)}
        self.growth_bytes = 0  # of keys and values, once all puts are written

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.puts.file.close()
        self.deletes.file.close()

    @property
    def writes(self) -> int:
        return sum(self.counts[action] for action in ACTIONS)

    async def compare(self, past: AsyncIterator[State], present: AsyncIterator[State], progress: Progress) -> None:
        """Both iterators are in key order."""
        then, now = await anext(past, None), await anext(present, None)
        compared = 0
        while then or now:
            old = then if then and (now is None or then.key <= now.key) else None
            new = now if now and (then is None or now.key <= then.key) else None
            await self._add(old, new)
            if old:
                then = await anext(past, None)
            if new:
                now = await anext(present, None)
            compared += 1
            if compared % BLOCK_ROWS == 0:
                progress.advance(keys=BLOCK_ROWS, position=0)

    async def _add(self, then: State | None, now: State | None) -> None:
        outcome = decide(then, now, self._selection, self._client.real_time())
        if outcome in ACTIONS and then and then.lease and not await self._is_alive(then.lease):
            outcome = "expired"
        self.counts[outcome] += 1
        if outcome == "unchanged":
            return
        state = then or now
        assert state is not None
        if len(self.samples[outcome]) < SAMPLES_MAX:
            self.samples[outcome].append(state.key)
        if outcome not in ACTIONS:
            return
        revision = now.revision if now else 0
        if then is None:
            self.deletes.add(Write(state.key, None, revision))
            return
        self.puts.add(Write(then.key, then.value, revision, then.expires, then.lease))
        self.growth_bytes += len(then.value) - len(now.value) if now else len(then.key) + len(then.value)

    async def _is_alive(self, lease: int) -> bool:
        if lease not in self._leases:
            if len(self._leases) >= LEASES_CACHED_MAX:
                self._leases.clear()
            try:
                await patiently(lambda: self._client.lease_info(lease))
                self._leases[lease] = True
            except LeaseNotFound:
                self._leases[lease] = False
        return self._leases[lease]


async def present_states(client: Client, view: Snapshot) -> AsyncIterator[State]:
    """From a snapshot, or the plan could undo one half of a transaction that commits during the preview."""
    pages = view._pages(lifetimes=True)
    while pages.more:
        page = await patiently(pages.read)
        clock = client.real_time()
        for item, (ttl_ms, lease) in zip(page.items, page.lifetimes, strict=True):
            expires = clock + ttl_ms / 1_000 if ttl_ms and not lease else 0
            yield State(item.key, item.value, expires, lease, item.mod_revision)
