"""The stored form of one partition of a queue, and the transactions that change a message's state.

    body/ID           the value, written once
    due/TIME/ID       a State; the message can be claimed from TIME on. A claim moves this key to its deadline.
    claim/ID/RECEIPT  the fence of one delivery; its value is the message's due key
    dead/ID           the State of a dead letter
    seen/DEDUP_ID     a message id, with a TTL

Invariant: a message has a body and exactly one due or dead key, so no crash can strand it.
Invariant: a claim key exists exactly while the due key's State names it, and is never created twice.
"""

import math
import re
from collections.abc import Callable
from contextlib import suppress
from itertools import batched, filterfalse

import msgspec

from kvstore.base.errors import Invalid, KVError, Timeout
from kvstore.operations import Compare, Delete, Found, Get, Item, Put, TxnOperation
from kvstore.queues.messages import MICROSECONDS, Message, claim_lost
from kvstore.queues.store import Store
from kvstore.wire.events import Event

PAGE_KEYS = 1_000
CLAIM_SECONDS = 4.0  # less than the pause after a full quota, so that the client reports that refusal at once
MESSAGE_ID = re.compile(r"[0-9a-f]{32}")  # the partition (2 digits), the time (14) and a random number (16)
MESSAGE_KEY = re.compile(rb"/\{queue-[0-9a-f]{2}\}/(?:body|due)/")  # follows the name of the queue
_DUE_KEY = re.compile(rb"([0-9a-f]{14})/([0-9a-f]{32})")

Writes = list[Put | Delete]


class State(msgspec.Struct, frozen=True, omit_defaults=True):
    attempts: int = 0
    timed: bool = False  # if not, the time only orders the message, so a consumer with a slower clock need not wait
    receipt: str = ""
    error: str = ""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A due key, as it was read."""

    key: bytes
    revision: int
    id: str
    state: State
    ready_at: float


def state_of(record: Item | Event) -> State:
    try:
        return msgspec.json.decode(record.value or b"", type=State)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise foreign_key(record.key) from None


def foreign_key(key: bytes) -> Invalid:
    return Invalid(f"the key {key!r} was not written by a queue: delete it")


class Partition:
    def __init__(self, name: bytes, number: int) -> None:
        self.number = number
        group = b"%b/{queue-%02x}/" % (name, number)
        self.bodies, self.due, self.claims = group + b"body/", group + b"due/", group + b"claim/"
        self.dead, self.seen = group + b"dead/", group + b"seen/"

    def body_key(self, id: str) -> bytes:
        return self.bodies + id.encode()

    def due_key(self, microseconds: int, id: str = "") -> bytes:
        return b"%b%014x/%b" % (self.due, microseconds, id.encode())

    def schedule(self, id: str, microseconds: int, state: State) -> Put:
        return Put(0, self.due_key(microseconds, id), msgspec.json.encode(state))

    def dead_letter(self, id: str, attempts: int, error: str) -> Put:
        return Put(0, self.dead + id.encode(), msgspec.json.encode(State(attempts, error=error)))

    def hold(self, id: str, attempts: int, receipt: str, deadline: float) -> tuple[Put, Put]:
        """The due key and the claim key of a delivery."""
        due = self.schedule(id, int(deadline * MICROSECONDS), State(attempts, True, receipt))
        return due, Put(0, self.claim_key(id, receipt), due.key)

    def entry(self, record: Item | Event) -> Entry:
        if (match := _DUE_KEY.fullmatch(record.key, len(self.due))) is None:
            raise foreign_key(record.key)
        state = state_of(record)
        ready_at = int(match[1], 16) / MICROSECONDS if state.timed else 0.0
        return Entry(record.key, record.mod_revision, match[2].decode(), state, ready_at)

    async def head(self, store: Store, limit: int, skip: Callable[[Entry], bool]) -> tuple[list[Entry], bytes | None]:
        """The first entries that are not skipped, if there are any, and the key at which more may follow."""
        start: bytes | None = self.due
        entries: list[Entry] = []
        while start is not None and not entries:
            # Current whatever the client's read mode: a stale page could miss a write from before a watch.
            page = await store.scan_page(
                start=start, end=self.due + b"\xff", limit=min(limit, PAGE_KEYS), max_staleness=0
            )
            entries, start = list(filterfalse(skip, map(self.entry, page.items))), page.cursor
        return entries, start

    async def claim(self, store: Store, entries: list[Entry], visibility: float) -> list[Message | None] | None:
        """Claim all the entries, or return None if another consumer was first for any. A message may be gone by then.

        Invariant: a request that may have taken effect is repeated without a time limit, to learn its outcome.
        """
        deadline, receipt = store.time() + visibility, f"{store.random.getrandbits(64):016x}"
        holds = [self.hold(entry.id, entry.state.attempts + 1, receipt, deadline) for entry in entries]
        steps: list[TxnOperation] = []
        proofs: list[Put | Get] = []  # for each message, its claim key and its body
        for entry, (due, claim) in zip(entries, holds, strict=True):
            steps += *self._remove(entry), due
            proofs += claim, Get(0, self.body_key(entry.id))
        unchanged, steps = [_unchanged(entry) for entry in entries], [*steps, *proofs]
        try:
            done = await store.txn(unchanged, steps, timeout=CLAIM_SECONDS)
        except Timeout:  # only this claim writes its keys, so finding one shows that the first request succeeded
            done = await store.txn(unchanged, steps, [Get(0, one.key) for one in proofs], timeout=math.inf)
        results = done.results[-len(proofs) :]
        if not any(results[::2]):
            return None
        messages: list[Message | None] = []
        for entry, (due, claim), (written, body) in zip(entries, holds, batched(results, 2, strict=True), strict=True):
            token, message = written.mod_revision if isinstance(written, Found) else written, None
            if isinstance(token, int) and isinstance(body, Found):
                message = Message(
                    entry.id, body.value, entry.state.attempts + 1, claim.key, token, due.key, store.keyspace
                )
            elif token is not None:  # an operator deleted the message
                with suppress(KVError):  # its next claim tries again
                    await store.txn([], [Delete(0, due.key), Delete(0, claim.key)])
            messages.append(message)
        return messages

    async def unclaim(self, store: Store, entry: Entry, message: Message) -> None:
        """Undo a claim that no caller received. The message gets back its place and its attempt."""
        restored = Put(0, entry.key, msgspec.json.encode(State(entry.state.attempts)))
        await replace_claim(store, message, [Delete(0, message.key), restored])

    async def expire(self, store: Store, entry: Entry) -> None:
        """Make a dead letter of a message whose last delivery timed out."""
        letter = self.dead_letter(entry.id, entry.state.attempts, "the visibility timeout expired")
        await store.txn([_unchanged(entry)], [*self._remove(entry), letter])

    def claim_key(self, id: str, receipt: str) -> bytes:
        return self.claims + f"{id}/{receipt}".encode()

    def _remove(self, entry: Entry) -> Writes:
        claims = [self.claim_key(entry.id, entry.state.receipt)] if entry.state.receipt else []
        return [Delete(0, key) for key in (entry.key, *claims)]


async def replace_claim(store: Store, message: Message, writes: Writes) -> None:
    """Delete the message's due key and apply the writes, if the delivery is still current. Raises ClaimLost."""
    while True:
        done = await store.txn([is_current(message)], [Delete(0, message._due_key), *writes], [Get(0, message.key)])
        if done.failed is None:
            return
        if not isinstance(claim := done.results[0], Found):
            raise claim_lost(message)
        message._due_key = claim.value  # an extension was concurrent, or had an unknown outcome


def is_current(message: Message) -> Compare:
    return Compare(message.key, "value", "==", message._due_key)


def _unchanged(entry: Entry) -> Compare:
    return Compare(entry.key, "mod_revision", "==", entry.revision)
