"""Each proposed write gets one response, which is definite only if the outcome is certain.

Uses a stub Raft core with scripted indexes, and a random test in which a leader loses its log tail, is re-elected and
applies entries of any term.
"""

import random
from collections.abc import Sequence
from typing import cast

import pytest

from kvstore.base.errors import Code
from kvstore.base.limits import ENTRY_BYTES_MAX
from kvstore.server.replica import proposals as proposals_module
from kvstore.server.replica.proposals import Proposals
from kvstore.server.replica.requests import Answer
from kvstore.server.state.command import decode_payload
from kvstore.wire.stream import Refused, Results
from raft import NotLeader, ProposalDropped, RawNode, TransferInProgress, UncommittedLimit
from tests.server.replica.requests import write_request


class Log:
    """A stub for the Raft core's log."""

    def __init__(self, *, term: int = 1, last_index: int = 0) -> None:
        self.term = term
        self.last_index = last_index
        self.refuses: ProposalDropped | None = None
        self.payloads: list[bytes] = []

    def propose_many(self, payloads: Sequence[bytes]) -> tuple[int, int]:
        if self.refuses is not None:
            raise self.refuses
        first = self.last_index + 1
        self.last_index += len(payloads)
        self.payloads += payloads
        return self.term, first


def propose(proposals: Proposals, log: Log) -> int:
    return proposals.propose(proposals.take_due(), cast(RawNode, log), stamp=5, now=0.0)


def the(answers: list[Answer]) -> Refused:
    (answer,) = answers
    assert isinstance(answer, Refused)
    return answer


def test_staged_writes_become_one_entry_in_order() -> None:
    proposals, log = Proposals(), Log()
    requests = [write_request([], frame_id=number) for number in range(3)]
    for request in requests:
        proposals.add(request)
    assert propose(proposals, log) == 1
    assert len(decode_payload(log.payloads[0]).commands) == 3
    own = proposals.take(index=1, term=1)
    assert own is not None
    assert own.requests == requests
    assert all(request.proposed for request in requests)
    assert not proposals.staged_bytes


def test_large_frames_are_cut_into_entries() -> None:
    proposals, log = Proposals(), Log()
    for _ in range(5):
        proposals.add(write_request([], size=ENTRY_BYTES_MAX // 2))
    assert propose(proposals, log) == 3
    assert [len(one.requests) for one in proposals.proposed] == [2, 2, 1]


def test_frames_of_many_operations_are_cut_into_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals_module, "ENTRY_OPERATIONS_MAX", 3)
    proposals, log = Proposals(), Log()
    for operations in (1, 2, 3, 1, 5, 1):
        request = write_request([])
        request.operations = request.cost = operations
        proposals.add(request)
    assert propose(proposals, log) == 5
    assert [[request.operations for request in one.requests] for one in proposals.proposed] == [
        [1, 2],
        [3],
        [1],
        [5],
        [1],
    ]


@pytest.mark.parametrize(
    ("refusal", "code"),
    [
        (UncommittedLimit("full"), Code.OVERLOADED),
        (NotLeader(0), Code.NOT_LEADER),
        (TransferInProgress("moving"), Code.NOT_LEADER),
    ],
)
def test_a_proposal_that_the_core_refuses_fails_definitely(refusal: ProposalDropped, code: Code) -> None:
    proposals, log = Proposals(), Log()
    log.refuses = refusal
    answers: list[Answer] = []
    proposals.add(write_request(answers))
    assert propose(proposals, log) == 0
    assert (the(answers).code, the(answers).definite) == (code, True)
    assert not proposals.proposed
    assert proposals.shed == (1 if code == Code.OVERLOADED else 0)


def test_expired_before_its_proposal_is_never_proposed() -> None:
    proposals, log = Proposals(), Log()
    answers: list[Answer] = []
    request = write_request(answers)
    proposals.add(request)
    request.expire()
    assert the(answers).definite
    assert propose(proposals, log) == 0
    assert not log.payloads


def test_another_terms_entry_at_the_index_is_a_definite_refusal() -> None:
    proposals, log = Proposals(), Log()
    answers: list[Answer] = []
    proposals.add(write_request(answers))
    propose(proposals, log)
    assert proposals.take(index=1, term=2) is None
    assert (the(answers).code, the(answers).definite) == (Code.NOT_LEADER, True)


def test_an_entry_is_as_old_as_its_first_write_whatever_was_refused_before() -> None:
    proposals, log = Proposals(), Log()
    for arrived_ms in (1_000, 9_000, 9_005):
        request = write_request([])
        request.arrived_ms = arrived_ms
        proposals.add(request)
        if arrived_ms == 1_000:
            proposals.refuse_staged(Code.NOT_LEADER, "moved")
    propose(proposals, log)
    assert [one.staged_ms for one in proposals.proposed] == [9_000]


def test_role_change_refuses_only_what_is_staged() -> None:
    proposals, log = Proposals(), Log()
    staged: list[Answer] = []
    proposed: list[Answer] = []
    proposals.add(write_request(proposed))
    propose(proposals, log)
    proposals.add(write_request(staged))
    proposals.refuse_staged(Code.NOT_LEADER, "moved")
    assert the(staged).definite
    assert not proposed


def test_snapshot_or_end_leaves_proposed_writes_unknown() -> None:
    proposals, log = Proposals(), Log()
    passed: list[Answer] = []
    ended: list[Answer] = []
    staged: list[Answer] = []
    for answers in (passed, ended):
        proposals.add(write_request(answers))
        propose(proposals, log)
    proposals.skip_to(1)
    assert (the(passed).code, the(passed).definite) == (Code.TIMEOUT, False)
    assert not ended
    proposals.add(write_request(staged))
    proposals.abandon()
    assert (the(ended).code, the(ended).definite) == (Code.TIMEOUT, False)
    assert the(staged).definite


def test_entry_of_a_later_term_refuses_all_that_was_proposed_before_it() -> None:
    """No entry of an earlier term can commit after it.

    In an idle shard, leftover proposals would be counted indefinitely, until the re-elected leader saw a full queue.
    """
    proposals, log = Proposals(), Log(term=1)
    lost: list[list[Answer]] = [[], [], []]
    for answers in lost:
        proposals.add(write_request(answers))
        propose(proposals, log)
    log.term, log.last_index = 3, 2  # after the other leader's no-op and its own
    kept: list[Answer] = []
    proposals.add(write_request(kept))
    propose(proposals, log)
    assert proposals.take(index=1, term=2) is None
    assert [(the(answers).code, the(answers).definite) for answers in lost] == [(Code.NOT_LEADER, True)] * 3
    assert [(one.index, one.term) for one in proposals.proposed] == [(3, 3)]
    assert proposals.operations == 1
    assert not kept


def test_leader_that_lost_its_log_and_leads_again_uses_indexes_twice() -> None:
    """Either proposal at an index may still be committed. Only the applied entry decides which."""
    proposals, log = Proposals(), Log(term=1)
    first: list[list[Answer]] = [[], [], []]
    for answers in first:
        proposals.add(write_request(answers))
        propose(proposals, log)  # indexes 1, 2, 3 in term 1
    log.term, log.last_index = 3, 1  # another leader's uncommitted entry is at index 1; term 3 starts after it
    again: list[Answer] = []
    proposals.add(write_request(again))
    propose(proposals, log)  # index 2 in term 3
    assert [(one.index, one.term) for one in proposals.proposed] == [(1, 1), (2, 1), (2, 3), (3, 1)]
    for index in (1, 2):  # the old entries are committed from another replica's log
        own = proposals.take(index=index, term=1)
        assert own is not None
        assert own.term == 1
    assert (the(again).code, the(again).definite) == (Code.NOT_LEADER, True)
    assert not first[2]
    assert proposals.take(index=3, term=4) is None
    assert the(first[2]).definite
    assert not proposals.proposed


def test_a_write_that_waits_for_earlier_entries_expires_definitely(monkeypatch):
    monkeypatch.setattr(proposals_module, "PROPOSED_COST_MAX", 1)
    proposals, log = Proposals(), Log()
    answers = [[], [], []]
    requests = [write_request(mine) for mine in answers]
    for request in requests:
        proposals.add(request)
    propose(proposals, log)
    assert [one.proposed for one in requests] == [True, False, False]
    assert not proposals.are_due
    requests[1].expire()
    assert the(answers[1]).definite
    own = proposals.take(index=1, term=1)
    proposals.put_back(own)
    assert not proposals.are_due
    proposals.take(index=1, term=1)
    assert proposals.are_due
    propose(proposals, log)
    assert [one.proposed for one in requests] == [True, False, True]
    assert (proposals.backlog.cost, proposals.staged) == (1, [])


@pytest.mark.parametrize("seed", range(20))
def test_every_write_is_answered_once_and_by_its_own_entry_only(seed: int) -> None:
    rng = random.Random(seed)
    proposals, log = Proposals(), Log()
    answers: dict[tuple[int, int], list[Answer]] = {}  # by (index, term)
    applied = applied_term = 0
    for _ in range(200):
        action = rng.random()
        if action < 0.5:
            mine: list[Answer] = []
            proposals.add(write_request(mine))
            propose(proposals, log)
            answers[log.last_index, log.term] = mine
        elif action < 0.6:  # deposed, loses its log tail and is re-elected: a no-op starts the term
            log.term += 1
            log.last_index = rng.randint(applied, log.last_index) + 1
        elif applied < log.last_index:
            applied += 1
            terms = [term for index, term in answers if index == applied and term >= applied_term]
            applied_term = rng.choice([*terms, log.term])
            own = proposals.take(index=applied, term=applied_term)
            assert (own is not None) == (applied_term in terms)
            if own is not None:
                for request in own.requests:
                    request.answer(Results(1, 0, [applied]))
    assert proposals.backlog.cost == sum(not mine for mine in answers.values())
    proposals.skip_to(log.last_index + 1_000)
    assert (proposals.backlog.cost, proposals.backlog.bytes, proposals._proposed_cost) == (0, 0, 0)
    for (index, term), mine in answers.items():
        assert len(mine) == 1, index
        assert isinstance(mine[0], Results) or mine[0].definite == (index <= applied or term < applied_term)
