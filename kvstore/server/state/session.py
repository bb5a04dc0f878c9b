"""One client's stored results in a shard, and their encoding.

Layout: the FORMAT byte, then MessagePack [low, newest, seqs, ages, results]. The three lists are parallel and ordered
by seq. An age is newest - issued_at, which encodes compactly. A request fingerprint is an optional sixth element.

Invariant: `newest` >= every result's issued_at, and `low` <= every seq.
Invariant: only the owning table modifies a session. One being flushed has no owner and is immutable. `oldest` may
           reorder the results, but into a new dict, so concurrent readers are safe.
Invariant: `answers` is ordered by (issued_at, seq) while `_in_order` is set.
Invariant: equal sessions encode to the same bytes, regardless of insertion order.
"""

from collections.abc import Iterator
from itertools import islice

import msgspec

from kvstore.base.errors import DamagedRecord
from kvstore.operations import BatchDone, Found, Mismatch, Page, RangeDeleted, Restored, Result, TxnDone
from kvstore.operations.etcd import Changed, NestedDone, Ranged
from kvstore.operations.two_phase import Committed, Resolved

FORMAT = 1
_FORMAT_BYTE = bytes([FORMAT])
_OLDEST_AT_ONCE = 1_024
_LOADED_AT_ONCE = 10_000  # takes a few milliseconds
_DECODED_AT_ONCE = 100_000  # bytes of a record
_ANSWER_BYTES = 64  # overhead of a structured result, excluding its values
NO_SEQ = -(1 << 64)
"""Placeholder in the age order for a session without results; lower than any seq."""


class SessionRecord(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    low: int
    newest: int
    seqs: list[int]
    ages: list[int]
    results: list[Result]


class _FingerprintedRecord(SessionRecord, frozen=True):
    fingerprint: bytes


class _Parts(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A record whose lists are still encoded, since decoding a large one takes too long for one step."""

    low: int
    newest: int
    seqs: msgspec.Raw
    ages: msgspec.Raw
    results: msgspec.Raw
    fingerprint: bytes = b""


_encode = msgspec.msgpack.Encoder().encode
_decode_parts = msgspec.msgpack.Decoder(_Parts).decode
_decode_numbers = msgspec.msgpack.Decoder(list[int]).decode
_decode_results = msgspec.msgpack.Decoder(list[Result]).decode


class Answer(msgspec.Struct, gc=False, frozen=True):
    issued_at: int
    result: Result


class Session(msgspec.Struct, gc=False, eq=False):
    """One client's stored results. `Sessions.keep` accounts for additions to `answers`.

    A shard may hold 200,000 sessions and as many results. They are not tracked by the cyclic garbage collector,
    which would otherwise pause the node for 0.5 s. It does visit their two dicts, which takes a tenth of that.
    """

    low: int  # lowest seq that the client still waits for
    owner: object = None  # the table that may modify it; others must copy it first
    newest: int = 0  # highest issued_at ever stored
    answers: dict[int, Answer] = {}  # by seq
    weights: dict[int, int] = {}  # bytes by seq, for structured results only
    slice: int = 0  # time slice under which Sessions indexes it
    fingerprint: bytes = b""  # of the request that created the session; never changes
    _in_order: bool = True
    _last: tuple[int, int] = (0, NO_SEQ)  # upper bound on (issued_at, seq) while the results are in order
    _by_age: list[tuple[int, int]] | None = None
    """The oldest results as (issued_at, seq), oldest last. May include results already dropped."""

    def copy(self, owner: object) -> Session:
        """Copy the session for another owner."""
        copy = Session(self.low, owner)
        copy.newest = self.newest
        copy.answers = self.answers.copy()
        copy.weights = self.weights.copy()
        copy.fingerprint = self.fingerprint
        copy.slice = self.slice
        copy._in_order, copy._last = self._in_order, self._last
        return copy

    def load(self, data: bytes) -> Iterator[None]:
        """Load a record into this new session in steps, as it may hold 200,000 results. Raises DamagedRecord."""
        if data[:1] != _FORMAT_BYTE:
            raise DamagedRecord(
                f"session has unknown format {data[:1].hex() or '(empty)'}; this version reads format {FORMAT}"
            )
        is_large = len(data) > _DECODED_AT_ONCE
        try:
            record = _decode_parts(memoryview(data)[1:])
            seqs = _decode_numbers(record.seqs)
            if is_large:
                yield
            ages = _decode_numbers(record.ages)
            if is_large:
                yield
            results = _decode_results(record.results)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise DamagedRecord(f"session cannot be decoded: {error}") from None
        if not len(seqs) == len(ages) == len(results):
            raise DamagedRecord("session has lists of different lengths")
        self.low, self.newest, self.fingerprint = record.low, record.newest, record.fingerprint
        for at in range(0, len(seqs), _LOADED_AT_ONCE):
            if is_large:
                yield
            some = slice(at, at + _LOADED_AT_ONCE)
            self._load_some(seqs[some], [self.newest - age for age in ages[some]], results[some])

    def _load_some(self, seqs: list[int], issued: list[int], results: list[Result]) -> None:
        """Load results in seq order."""
        self.answers.update(zip(seqs, map(Answer, issued, results), strict=True))
        self._in_order = self._in_order and self._last[0] <= issued[0] and issued == sorted(issued)
        self._last = issued[-1], seqs[-1]
        if set(map(type, results)) - {int}:
            structured = [one for one in zip(seqs, results, strict=True) if type(one[1]) is not int]
            self.weights.update({seq: result_weight(result) for seq, result in structured})

    def is_like(self, other: Session) -> bool:
        """Whether both sessions have the same content."""
        return self.low == other.low and self.newest == other.newest and self.answers == other.answers

    def remember(self, seq: int, answer: Answer) -> None:
        """Add a result that was not executed here. The caller updates the table's totals."""
        self.answers[seq] = answer
        if type(answer.result) is not int:
            self.weights[seq] = result_weight(answer.result)
        self.on_added(answer.issued_at, [seq])

    def on_added(self, issued_at: int, seqs: list[int]) -> None:
        """Record that results with this issue time were added to `answers`, in this order."""
        if issued_at > self.newest:
            self.newest = issued_at
        if self._in_order:
            if (issued_at, seqs[0]) > self._last and (len(seqs) == 1 or seqs == sorted(seqs)):
                self._last = issued_at, seqs[-1]
            else:
                self._in_order = False
                self._by_age = None

    def _put_in_order(self) -> None:
        answers = self.answers
        order = sorted([(answer.issued_at, seq) for seq, answer in answers.items()])
        self.answers = {seq: answers[seq] for _, seq in order}
        self._in_order, self._last = True, order[-1]

    def oldest_issued(self) -> int:
        """The issued_at of the oldest result, or `newest`. Does not sort."""
        if self.answers and self._in_order:
            return next(iter(self.answers.values())).issued_at
        return min([answer.issued_at for answer in self.answers.values()], default=self.newest)

    def oldest(self) -> tuple[int, int]:
        """(issued_at, seq) of the oldest result, with ties broken by seq; (newest, NO_SEQ) if empty."""
        if not self.answers:
            return self.newest, NO_SEQ
        if len(self.answers) == 1:  # the common case, hit for thousands of sessions at a time
            ((seq, answer),) = self.answers.items()
            return answer.issued_at, seq
        while True:
            by_age = self._by_age
            if not by_age:
                if not self._in_order:
                    self._put_in_order()
                # Fetch several: finding a dict's first item scans past all the slots deleted from its front.
                some = islice(self.answers.items(), _OLDEST_AT_ONCE)
                by_age = self._by_age = [(answer.issued_at, seq) for seq, answer in some]
                by_age.reverse()
            item = by_age[-1]
            known = self.answers.get(item[1])
            if known is not None and known.issued_at == item[0]:
                return item
            by_age.pop()


def result_weight(result: Result | Changed) -> int:
    """Approximate memory size of a result in bytes; 0 for a number or nil."""
    if type(result) is TxnDone or type(result) is BatchDone or type(result) is NestedDone:
        weight = _ANSWER_BYTES
        for one in result.results:
            weight += 16 if one is None or type(one) is int else 16 + result_weight(one)
        return weight
    if type(result) is Changed and not result.previous:
        return 0
    match result:
        case Found():
            return _ANSWER_BYTES + len(result.value)
        case Mismatch():
            return _ANSWER_BYTES + result_weight(result.current)
        case Committed() | Resolved():
            return _ANSWER_BYTES + len(_encode(result))
        case RangeDeleted():
            return _ANSWER_BYTES + len(result.cursor or b"")
        case Restored():
            return _ANSWER_BYTES + len(result.end)
        case Changed():
            return sum(_ANSWER_BYTES + len(item.key) + len(item.value) for item in result.previous)
        case Page() | Ranged():
            return _ANSWER_BYTES + sum(_ANSWER_BYTES + len(item.key) + len(item.value) for item in result.items)
        case _:
            return 0


def encode_session(session: Session) -> bytes:
    answers, newest = session.answers, session.newest
    seqs = sorted(answers)
    ages = [newest - answers[seq].issued_at for seq in seqs]
    results = [answers[seq].result for seq in seqs]
    if session.fingerprint:
        record = _FingerprintedRecord(session.low, newest, seqs, ages, results, session.fingerprint)
        return _FORMAT_BYTE + _encode(record)
    return _FORMAT_BYTE + _encode(SessionRecord(session.low, newest, seqs, ages, results))
