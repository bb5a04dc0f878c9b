"""Continues a run as new: one transaction starts its next generation, and the next owner deletes the last one's keys.

A generation has its own nonce, so it shares no idempotency keys and no children with an earlier one.

Invariant: unread signals and a cancellation stay in the inbox, so the transition cannot lose or reorder a message.
Invariant: while the `leftovers` key exists, the journal, heartbeats, children's outcomes and the signals listed in
           `seen` belong to the previous generation. The new one writes nothing until they are gone.
Invariant: `seen` changes only together with the record.
"""

import hashlib
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from kvstore.operations import Put
from kvstore.runs.keys import RunKeys
from kvstore.runs.limits import SIGNALS_MAX
from kvstore.runs.records import Run
from kvstore.runs.rules import RULES
from kvstore.runs.transitions import Transition, move, owned, with_status

_DIGEST_BYTES = 8


class Seen:
    """The last SIGNALS_MAX signals that earlier generations read, as digests of their keys, oldest first."""

    def __init__(self, data: bytes | None) -> None:
        self._data = data = data or b""
        self._digests = {data[at : at + _DIGEST_BYTES] for at in range(0, len(data), _DIGEST_BYTES)}

    def __contains__(self, key: bytes) -> bool:
        return _digest(key) in self._digests

    def extended(self, keys: Sequence[bytes]) -> bytes:
        assert len(keys) <= SIGNALS_MAX, "a signal that is not listed would be read again"
        return (self._data + b"".join(map(_digest, keys)))[-SIGNALS_MAX * _DIGEST_BYTES :]


def _digest(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()[:_DIGEST_BYTES]


def next_generation(run: Run, now: int, *, nonce: str, version: int, signals_read: int) -> Run:
    return with_status(
        run,
        "pending",
        now,
        due_at=now,
        nonce=nonce,
        version=version,
        rules=RULES,
        generation=run.generation + 1,
        continued_at=now,
        signals_read=run.signals_read + signals_read,
        clean_claim=run.claims,
        crashes=0,
        retried_at=None,
        noted=False,
        ticket=run.ticket and replace(run.ticket, state="continued"),
    )


def continue_run(run: Run, new: Run, old_input: bytes, arguments: bytes, seen: bytes | None) -> Transition:
    """`seen` is None if it does not change."""
    keys = RunKeys(run.id)
    then = [*move(run, new), Put(0, keys.input, arguments), Put(0, keys.leftovers, b"")]
    if not run.generation:  # a repeated start is compared with it
        then.append(Put(0, keys.zeroth_input, old_input))
    return Transition([owned(run)], then if seen is None else [*then, Put(0, keys.seen, seen)])


def leftover_test(keys: RunKeys, seen: bytes | None) -> Callable[[bytes], bool]:
    """Whether a key belongs to the previous generation, given that the `leftovers` key exists."""
    read, prefixes = Seen(seen), (keys.heartbeats, keys.children, keys.journal)
    return lambda key: key.startswith(prefixes) or (key.startswith(keys.inbox) and key in read)
