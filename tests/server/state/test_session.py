"""A session's oldest result and its encoding do not depend on its history.

Compares random additions and removals with a plain minimum over all results.
"""

import gc
import random

import pytest

from kvstore.base.errors import DamagedRecord
from kvstore.operations import Found, Mismatch, Result, encode
from kvstore.server.state import session as session_module
from kvstore.server.state.session import NO_SEQ, Answer, Session, encode_session
from kvstore.server.state.sessions import Sessions
from kvstore.server.state.shard_meta import StateLimits
from tests.server.state.sessions import decode_session


@pytest.mark.parametrize("seed", range(20))
def test_the_oldest_answer(seed: int) -> None:
    rng = random.Random(seed)
    session = Session(0)
    for _ in range(400):
        seq = rng.randrange(12)  # few values, so that a seq is removed and reused with another age
        if seq in session.answers:
            del session.answers[seq]
        else:
            session.remember(seq, Answer(rng.randrange(1, 9), 0))
        ages = [(answer.issued_at, seq) for seq, answer in session.answers.items()]
        if rng.random() < 0.7:
            assert session.oldest() == min(ages, default=(session.newest, NO_SEQ))
        assert session.newest >= max(ages, default=(0, 0))[0]


def test_answers_that_came_in_order_are_not_sorted() -> None:
    """A session may hold 200,000 results, and sorting them to find the oldest would stall all shards on the node."""
    session = Session(0)
    for issued_at in range(1, 2_001):
        seqs = list(range(issued_at * 4, issued_at * 4 + 4))
        session.answers.update(dict.fromkeys(seqs, Answer(issued_at, 0)))
        session.on_added(issued_at, seqs)
    for copy in (session, session.copy(None), decode_session(encode_session(session))):
        answers = copy.answers
        for place in range(8_000):
            assert copy.oldest() == (1 + place // 4, 4 + place)
            del copy.answers[4 + place]
        assert copy.answers is answers
        assert copy.oldest() == (2_000, NO_SEQ)


def test_bytes_do_not_reveal_the_order_of_arrival() -> None:
    answers = {5: Answer(10, 1), 3: Answer(10, Mismatch(0, None)), 4: Answer(7, 0)}
    blobs = set()
    for order in ([3, 4, 5], [5, 4, 3], [4, 5, 3]):
        session = Session(2)
        for seq in order:
            session.remember(seq, answers[seq])
        blobs.add(encode_session(session))
    (blob,) = blobs
    again = decode_session(blob)
    assert (again.low, again.newest, again.answers, again.weights) == (2, 10, answers, {3: 64})
    assert encode_session(again) == blob


def test_lists_of_unlike_lengths_are_damage() -> None:
    with pytest.raises(DamagedRecord):
        decode_session(b"\x01" + encode([0, 10, [1, 2], [0], [5, 6]]))


@pytest.mark.parametrize("in_order", [True, False])
def test_many_answers_are_taken_up_in_steps(in_order: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_module, "_LOADED_AT_ONCE", 100)
    monkeypatch.setattr(session_module, "_DECODED_AT_ONCE", 1_000)
    session = Session(0)
    for seq in range(1_000):
        result: Result = seq if seq % 99 else Mismatch(0, None)
        session.remember(seq, Answer(1 + seq // 7 if in_order else 1 + (seq + 500) % 1_000, result))
    again = Session(0)
    assert sum(1 for _ in again.load(encode_session(session))) == 2 + 10
    assert again.is_like(session)
    assert again.weights == session.weights
    while session.answers:
        oldest = session.oldest()
        assert again.oldest() == oldest
        del session.answers[oldest[1]], again.answers[oldest[1]]


def test_stored_results_are_not_tracked_by_the_garbage_collector() -> None:
    """With 100,000 clients on a node with many shards, tracked objects cause garbage collection pauses of 0.5 s."""
    session = Session(0)
    session.remember(1, Answer(1, 5))
    session.remember(2, Answer(2, Mismatch(0, Found(b"value", 1, 1, 1))))
    session.oldest()
    for part in (session, *session.answers.values()):
        assert not gc.is_tracked(part), part


def test_a_table_that_is_over_takes_nothing_from_others() -> None:
    """The halves of a split share their sessions, and a merge target takes over those of its source."""

    def answer(table: Sessions, number: int) -> None:
        session, added = table.enter(b"%016d" % number, 1)
        session.answers[number] = (number, number)
        table.keep(b"%016d" % number, session, issued_at=number, added=[*added, number])
        table.end_entry(number)

    parent = Sessions(StateLimits(), 0)
    for number in range(1, 10):
        answer(parent, number)
    child = parent.fork()
    answer(child, 10)  # its own
    successor = Sessions(StateLimits(), 0)
    successor.absorb(child)
    for over in (parent, child):
        for _ in over.dismantle():
            pass
        assert not over.table
    known = {session_id: session.answers for session_id, session in successor.table.items()}
    assert known == {b"%016d" % number: {number: (number, number)} for number in range(1, 11)}
