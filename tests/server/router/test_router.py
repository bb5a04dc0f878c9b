"""Routing of REST requests: which failures are retried, which are not, and what the caller finally gets.

The tests use a node with no replicas and a scripted forwarder, in virtual time.
"""

import asyncio
from typing import Any, cast

import msgspec
import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import (
    Code,
    DiskFull,
    Invalid,
    KVError,
    NotFound,
    NotLeader,
    Overloaded,
    SessionExpired,
    StaleRoute,
    Timeout,
    Unavailable,
)
from kvstore.base.limits import Limits
from kvstore.operations import DeleteRange, Failure, Get, Put, Scan
from kvstore.server.replica.requests import refusal
from kvstore.server.router.router import ShardRouter
from kvstore.server.service.service import Service
from kvstore.server.state.exactly_once import ISSUED_AHEAD
from kvstore.wire.stream import Mutate, Refused, Results
from tests.server.router.scripted import AHEAD_MS, OK, Outcome, Place, Script, route, router_with

MOVED = Results(0, 0, [Failure(int(Code.STALE_ROUTE), "moved")])
SHARD_MS = 1_700_000_000_000
MISDATED = Results(0, SHARD_MS, [ISSUED_AHEAD])


async def put(router: ShardRouter, *, session: bytes = b"", timeout_ms: int = 1_000) -> list[Any]:
    return await Service(router, Limits()).execute(
        "default", [Put(0, b"k", b"v")], timeout_ms=timeout_ms, session=session
    )


async def get(router: ShardRouter, *, timeout_ms: int = 1_000) -> Any:
    return await router.query("default", [Get(0, b"k")], timeout_ms=timeout_ms)


@simulated
async def test_after_shutdown_no_request_waits_for_routes() -> None:
    """Polling in a busy loop would block the event loop, and in virtual time it would never end."""
    router = router_with(Script(OK))
    waiting = asyncio.ensure_future(router.known(lambda: None, 1.0))
    await asyncio.sleep(0.1)
    router.end_watches()
    assert await waiting is None
    assert await router.known(lambda: None, 1.0) is None
    assert await router.known(lambda: router.route_of(route().id), 1.0) == route()


@pytest.mark.parametrize("first", [Unavailable("gone"), refusal(0, Code.NOT_LEADER), MOVED], ids=str)
def test_definite_and_elsewhere_is_tried_again(first: Outcome) -> None:
    @simulated
    async def body() -> None:
        script = Script(first, OK)
        assert await put(router_with(script)) == [7]
        assert len(script.asked) == 2

    body()


@simulated
async def test_leader_that_a_refusal_names_is_asked_next() -> None:
    script = Script(refusal(0, Code.NOT_LEADER, routes=(route("n2", term=2),)), OK)
    assert await put(router_with(script)) == [7]
    assert [address for address, _ in script.asked] == ["n1:1", "n2:1"]


@simulated
async def test_dead_leader_is_not_asked_forever() -> None:
    """A node with no replica learns of a new leader only by asking another node."""
    script = Script(Unavailable("can't be reached"), OK)
    assert await put(router_with(script)) == [7]
    assert script.asked[0][0] == "n1:1"
    assert len(script.asked) == 2


@simulated
async def test_unknown_outcome_without_a_session_is_never_sent_again() -> None:
    for unknown in (Timeout("broke"), refusal(0, Code.TIMEOUT, definite=False)):
        script = Script(unknown, OK)
        with pytest.raises(Timeout) as caught:
            await put(router_with(script))
        assert not caught.value.definite
        assert len(script.asked) == 1


@simulated
async def test_unknown_outcome_with_a_session_or_of_a_read_is_sent_again() -> None:
    script = Script(Timeout("broke"), OK)
    assert await put(router_with(script), session=b"s" * 16) == [7]
    first, second = (frame for _, frame in script.asked)
    assert isinstance(first, Mutate)
    assert isinstance(second, Mutate)
    assert (first.session, first.low, first.issued_at, bytes(first.operations)) == (
        second.session,
        second.low,
        second.issued_at,
        bytes(second.operations),
    )
    script = Script(Timeout("broke"), OK)
    assert (await get(router_with(script)))[0] == [7]


@simulated
async def test_after_an_unknown_attempt_no_refusal_is_definite() -> None:
    script = Script(Timeout("broke"), Unavailable("gone"))
    with pytest.raises(Timeout) as caught:
        await put(router_with(script), session=b"s" * 16)
    assert not caught.value.definite
    assert len(script.asked) > 2


@simulated
async def test_a_write_is_dated_by_the_clock_of_its_shard_where_that_is_another_one() -> None:
    """The timestamp is not corrected if the caller supplied it, or if an earlier attempt may still take effect."""
    session = b"s" * 16
    script = Script(MISDATED, OK)
    assert await put(router_with(script), session=session) == [7]
    assert [cast(Mutate, frame).issued_at for _, frame in script.asked] == [AHEAD_MS, SHARD_MS]
    script = Script(MISDATED, OK)
    write = [Put(1, b"k", b"v")]
    answer = await Service(router_with(script), Limits()).execute(
        "default", write, timeout_ms=1_000, session=session, issued_at=AHEAD_MS
    )
    assert answer == [ISSUED_AHEAD]
    with pytest.raises(Timeout) as caught:
        await put(router_with(Script(Timeout("broke"), MISDATED, OK)), session=session)
    assert not caught.value.definite


@simulated
async def test_a_range_is_sent_only_in_the_epoch_in_which_it_was_cut() -> None:
    """After that the caller must split the range again, unless it may already have been deleted."""
    merged = msgspec.structs.replace(route("n2", term=2), version=2)
    news = refusal(0, Code.NOT_LEADER, routes=(merged,))
    script = Script(news, OK)
    router = router_with(script)
    with pytest.raises(StaleRoute):
        await Service(router, Limits()).execute(
            "default", [DeleteRange(1, b"a", b"b")], timeout_ms=1_000, session=b"s" * 16
        )
    assert len(script.asked) == 1
    router = router_with(Script(Timeout("broke"), news, OK))
    with pytest.raises(Timeout) as caught:
        await Service(router, Limits()).execute(
            "default", [DeleteRange(1, b"a", b"b")], timeout_ms=1_000, session=b"s" * 16
        )
    assert not caught.value.definite
    router = router_with(Script(Timeout("broke"), news, OK))
    with pytest.raises(StaleRoute):
        await router.query("default", [Scan(0, b"a", b"b")], timeout_ms=1_000)


@pytest.mark.parametrize(
    ("outcome", "kind"),
    [
        (refusal(0, Code.OVERLOADED), Overloaded),
        (refusal(0, Code.DISK_FULL), DiskFull),
        (refusal(0, Code.INVALID), Invalid),
        (refusal(0, Code.SESSION_EXPIRED), SessionExpired),
    ],
    ids=str,
)
def test_an_error_that_a_retry_cannot_change_is_reported_at_once(outcome: Refused, kind: type[KVError]) -> None:
    @simulated
    async def body() -> None:
        script = Script(outcome, OK)
        with pytest.raises(kind):
            await put(router_with(script))
        assert len(script.asked) == 1

    body()


@pytest.mark.parametrize(
    "outcome", [NotLeader(), StaleRoute(), Unavailable(), MOVED, refusal(0, Code.NOT_LEADER)], ids=str
)
def test_elsewhere_until_the_deadline_is_unavailable(outcome: Outcome) -> None:
    @simulated
    async def body() -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        with pytest.raises(Unavailable) as caught:
            await put(router_with(Script(outcome)), timeout_ms=700)
        assert caught.value.definite
        assert 0.5 <= loop.time() - began <= 0.71

    body()


@simulated
async def test_each_attempt_gets_what_is_left_of_the_time() -> None:
    script = Script(Unavailable(), seconds=0.1)
    with pytest.raises(Unavailable):
        await put(router_with(script), timeout_ms=500)
    left = [frame.timeout_ms for _, frame in script.asked]
    assert left[0] >= 499
    assert left == sorted(left, reverse=True)
    assert left[-1] < 400


@simulated
async def test_without_a_known_shard_or_keyspace() -> None:
    router = router_with(Script(OK))
    with pytest.raises(NotFound, match="does not exist"):
        await Service(router, Limits()).execute("nope", [Put(0, b"k", b"v")], timeout_ms=100)
    router = Place().router(Script(OK))
    with pytest.raises(Unavailable, match="no route for the key"):
        await put(router, timeout_ms=50)


@simulated
async def test_an_operation_skipped_after_an_unknown_attempt_may_still_be_applied() -> None:
    skipped = Results(0, 0, [Failure(int(Code.OVERLOADED), "not executed")])
    for script, definite in ((Script(skipped), True), (Script(Timeout("broke"), skipped), False)):
        (failure,) = await put(router_with(script), session=b"s" * 16)
        assert failure.definite is definite


@simulated
async def test_a_failure_with_a_reason_is_not_taken_for_a_rejected_timestamp() -> None:
    failure = Failure(int(Code.INVALID), "missing", reason="key_not_found")
    assert await put(router_with(Script(Results(0, 0, [failure]), OK)), session=b"s" * 16) == [failure]
