"""Table-driven tests of the retry policy."""

import random

import pytest

from kvstore.base.errors import CODES, ERRORS, Code, Conflict, KVError, Overloaded, Retry, Timeout, Unavailable
from kvstore.client.retry import (
    BACKOFF_SECONDS_MAX,
    BACKOFF_SECONDS_MIN,
    HUNT_SECONDS_MAX,
    LeaderSearch,
    Reaction,
    backoff_seconds,
    error_of,
    final_error,
    judge,
)


@pytest.mark.parametrize("code", list(Code))
def test_each_code_is_judged_by_its_row(code: Code) -> None:
    expected = {
        Retry.NEVER: Reaction.RAISE,
        Retry.REROUTE: Reaction.REROUTE,
        Retry.BACKOFF: Reaction.BACKOFF,
    }[CODES[code].retry]
    if code is Code.UNAUTHENTICATED:
        expected = Reaction.BACKOFF  # the token file may hold a new token
    assert judge(code, uncertain=True, crowd=False, applied=False) is expected


def test_the_exceptions_to_the_rows() -> None:
    assert judge(Code.SESSION_EXPIRED, uncertain=False, crowd=False, applied=True) is Reaction.RESTAMP
    assert judge(Code.SESSION_EXPIRED, uncertain=True, crowd=False, applied=True) is Reaction.RAISE
    assert judge(Code.INVALID, uncertain=False, crowd=True, applied=False) is Reaction.DIVIDE
    assert judge(Code.TOO_LARGE, uncertain=True, crowd=True, applied=False) is Reaction.DIVIDE
    assert judge(Code.INVALID, uncertain=False, crowd=False, applied=True) is Reaction.RESTAMP
    assert judge(Code.INVALID, uncertain=True, crowd=False, applied=True) is Reaction.BACKOFF
    assert judge(Code.FORBIDDEN, uncertain=False, crowd=True, applied=False) is Reaction.DIVIDE
    assert judge(999, uncertain=False, crowd=True, applied=False) is Reaction.RAISE


@pytest.mark.parametrize("kind", list(ERRORS.values()))
def test_the_final_error_is_definite_only_if_all_attempts_were(kind: type[KVError]) -> None:
    certain = final_error(kind("why", definite=True, detail=5), uncertain=False)
    assert certain.definite
    assert certain.outcome == "failed"
    assert certain.detail == 5
    assert "why" in certain.message
    if kind.code in (Code.NOT_LEADER, Code.STALE_ROUTE, Code.TIMEOUT):
        assert type(certain) is Unavailable  # the client handles routing errors itself and hides them from callers
    else:
        assert type(certain) is kind
    unknown = final_error(kind("why"), uncertain=True)
    assert type(unknown) is Timeout
    assert unknown.outcome == "unknown"
    assert "the outcome is unknown" in unknown.message


def test_callers_never_share_an_exception() -> None:
    error = Overloaded()
    assert final_error(error, uncertain=False) is not final_error(error, uncertain=False)


def test_codes_from_the_wire() -> None:
    assert type(error_of(Code.CONFLICT, "m", definite=True)) is Conflict
    strange = error_of(77, "m", definite=False)
    assert (type(strange), strange.definite) == (Unavailable, False)


def test_pauses_grow_have_a_ceiling_and_respect_the_server() -> None:
    rng = random.Random(1)
    for attempts in range(1, 40):
        assert BACKOFF_SECONDS_MIN <= backoff_seconds(attempts, 0, rng) <= BACKOFF_SECONDS_MAX * 1.5
        assert 5.0 <= backoff_seconds(attempts, 5_000, rng) <= 7.5
    firsts = {backoff_seconds(1, 0, rng) for _ in range(20)}
    assert len(firsts) > 10  # jitter


def test_a_hunt_is_quick_at_first_and_never_a_busy_loop() -> None:
    search = LeaderSearch()
    rng = random.Random(2)
    assert search.miss(0.0, news=True, rng=rng) == 0.0
    assert search.miss(0.0, news=True, rng=rng) == 0.0
    now, tries = 0.0, 0
    while now < 1.0:
        delay = search.miss(now, news=True, rng=rng)
        assert 0 < delay <= HUNT_SECONDS_MAX
        assert search.miss(now + delay / 2, news=True, rng=rng) == pytest.approx(delay / 2)  # backoff is not extended
        now += delay
        tries += 1
    assert 10 <= tries <= 40
