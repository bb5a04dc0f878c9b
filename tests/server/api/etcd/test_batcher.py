"""The batcher on virtual time, with a service that records its calls."""

import asyncio
import weakref

import pytest

from jepsen.sim.loop import simulated
from kvstore.base.errors import DiskFull, Forbidden, Invalid, RateLimited, Timeout, TooLarge, Unavailable
from kvstore.operations import Get, Put
from kvstore.operations.etcd import NestedTxn, Range, Update
from kvstore.operations.leases import RenewLease
from kvstore.server.api.etcd import batcher as batching
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.deletes import patient
from kvstore.server.api.etcd.rpc import Call, RpcError
from kvstore.server.resources.pool import Pool
from kvstore.server.service.authenticator import ANONYMOUS, Caller
from kvstore.server.state.apply import ANSWERS_TOO_LARGE
from kvstore.server.state.exactly_once import ANSWER_HELD_BACK

KEYS = [b"%d" % number for number in range(20)]


class Service:
    def __init__(self, respond=list):
        self.respond = respond
        self.calls = []
        self.shed = []

    def count_shed(self, keyspace, cost):
        self.shed.append((keyspace, cost))

    async def execute(self, keyspace, operations, **options):
        keys = [getattr(one, "key", b"") for one in operations]
        self.calls.append({"keys": keys, "seqs": [one.seq for one in operations], **options})
        await asyncio.sleep(0.001)
        return self.respond(keys)

    async def query(self, keyspace, operations, **options):
        return await self.execute(keyspace, operations, **options), 0, 0

    def call(self, caller=ANONYMOUS, keyspace="etcd", *, leader=True):
        return Call(self, caller, keyspace, None, lambda: leader, 1_000)


def put_all(batcher, call, keys=KEYS, value=b""):
    return [batcher.write(call, Put(0, key, value)) for key in keys]


async def outcomes(futures):
    results = await asyncio.gather(*futures, return_exceptions=True)
    return [(one.status, one.message) if isinstance(one, RpcError) else one for one in results]


@simulated
async def test_only_requests_with_the_same_keyspace_and_credentials_share_a_call():
    service, batcher = Service(), Batcher()
    callers = [Caller("a", "ann", b"1"), Caller("b", "ann", b"1"), Caller("a", "ann", b"2"), ANONYMOUS]
    calls = [*map(service.call, callers), service.call(keyspace="other")]
    assert await outcomes([one for call in calls for one in put_all(batcher, call)]) == KEYS * 5
    assert [len(one["keys"]) for one in service.calls] == [40, 20, 20, 20]
    assert len({one["session"] for one in service.calls}) == 4


@simulated
async def test_the_next_call_of_a_session_releases_its_earlier_results():
    service, batcher = Service(), Batcher()
    for _ in range(2):
        await outcomes(put_all(batcher, service.call()))
    first, second = service.calls
    assert (first["session"], first["keyed"], second["keyed"]) == (second["session"], False, False)
    assert max(first["seqs"]) < second["low"] == min(second["seqs"])


@pytest.mark.parametrize("kind", [Forbidden, TooLarge, Invalid, DiskFull])
def test_a_refusal_reaches_only_the_request_that_caused_it(kind):
    applied = []

    def respond(keys):
        if b"7" in keys:
            raise kind
        applied.extend(keys)
        return keys

    @simulated
    async def run():
        batcher = Batcher()
        results = await outcomes(put_all(batcher, Service(respond).call()))
        await batcher.close()
        assert results.pop(7)[1] == errors.rpc_error(kind()).message
        assert results == sorted(applied, key=int) == KEYS[:7] + KEYS[8:]

    run()


@simulated
async def test_unknown_outcomes_and_rate_limits_are_not_retried():
    cases = {Timeout(): errors.TIMED_OUT, TooLarge(definite=False): errors.TIMED_OUT}
    for error, expected in {**cases, RateLimited(): errors.TOO_MANY_REQUESTS}.items():

        def respond(keys, error=error):
            raise error

        service = Service(respond)
        assert set(await outcomes(put_all(Batcher(), service.call()))) == {expected}
        assert len(service.calls) == 1
    service = Service(lambda keys: [ANSWER_HELD_BACK, *keys[1:]])
    assert await outcomes(put_all(Batcher(), service.call())) == [errors.TIMED_OUT, *KEYS[1:]]
    assert len(service.calls) == 1


@simulated
async def test_a_small_request_is_not_rate_limited_for_a_bulk_one_beside_it():
    def respond(keys):
        if keys != [b"small"]:
            raise RateLimited
        return keys

    batcher, call = Batcher(), Service(respond).call()
    bulk = batcher.write(call, NestedTxn(0, [], [Update(key, b"") for key in KEYS]))
    assert await outcomes([bulk, *put_all(batcher, call, [b"small"])]) == [errors.TOO_MANY_REQUESTS, b"small"]


@simulated
async def test_operations_beyond_the_result_budget_are_retried_until_the_deadline():
    service = Service(lambda keys: keys[:8] + [ANSWERS_TOO_LARGE] * len(keys[8:]))
    assert await outcomes(put_all(Batcher(), service.call())) == KEYS
    assert [one["keys"] for one in service.calls] == [KEYS, KEYS[8:], KEYS[16:]]
    service = Service(lambda keys: [ANSWERS_TOO_LARGE] * len(keys))
    assert set(await outcomes(put_all(Batcher(), service.call()))) == {errors.TOO_MANY_REQUESTS}
    assert 10 < len(service.calls) <= 50


def test_a_busy_keyspace_leaves_room_for_others_and_recovers():
    @simulated
    async def run():
        service, batcher = Service(), Batcher()
        batcher.memory.requests = Pool(8_000_000)
        for _ in range(2):
            busy = put_all(batcher, service.call(), value=bytes(400_000))
            assert await outcomes(put_all(batcher, service.call(keyspace="other"), [b"k"])) == [b"k"]
            assert await outcomes(busy) == KEYS[:10] + [errors.TOO_MANY_REQUESTS] * 10
        assert max(len(one["keys"]) for one in service.calls) == 2

    run()


@simulated
async def test_cancelled_requests_do_not_affect_the_others():
    service = Service()
    futures = put_all(Batcher(), service.call())
    futures[0].cancel()
    await asyncio.sleep(0.0005)  # while the service has the call
    futures[1].cancel()
    assert await outcomes(futures[2:]) == KEYS[2:]
    assert [one["keys"] for one in service.calls] == [KEYS[1:]]


@simulated
async def test_a_patient_call_ends_once_all_its_callers_have_left():
    class Locked(Service):
        async def execute(self, keyspace, operations, **options):
            await asyncio.sleep(options["timeout_ms"] / 2_000)
            return await super().execute(keyspace, operations, **options)

    service, batcher = Locked(), Batcher()
    first, second = put_all(batcher, patient(service.call()), KEYS[:2])
    abandoned = put_all(batcher, patient(service.call(keyspace="other")), KEYS[2:4])
    await asyncio.sleep(0.3)
    for future in (first, *abandoned):
        future.cancel()
    assert await second == KEYS[1]
    await asyncio.sleep(1)
    assert [one["keys"] for one in service.calls] == [KEYS[:2]]
    assert batcher.memory.requests.used == 0


@simulated
async def test_closing_answers_every_request():
    batcher, call = Batcher(), Service().call()
    sent = put_all(batcher, call)
    await asyncio.sleep(0)
    unsent = put_all(batcher, call)
    await batcher.close()
    assert set(await outcomes(sent + unsent)) == {errors.TIMED_OUT}


@simulated
async def test_a_serializable_read_falls_back_to_the_local_replica():
    def respond(keys):
        if "max_staleness_ms" not in service.calls[-1]:
            raise Unavailable
        return keys

    for leader, calls in ((True, 2), (False, 1)):
        service = Service(respond)
        assert await Batcher().read(service.call(leader=leader), Get(0, b"k"), serializable=True) == b"k"
        assert len(service.calls) == calls


@simulated
async def test_an_error_from_converting_a_result_fails_only_its_request():
    def refuse(call, result):
        raise errors.LEASE_EXISTS()

    batcher, call = Batcher(), Service().call()
    futures = [batcher.write(call, Put(0, b"k", b""), refuse), *put_all(batcher, call)]
    assert await outcomes(futures) == [errors.LEASE_EXISTS, *KEYS]


@simulated
async def test_renewals_have_their_own_calls_and_their_own_bounded_allowance():
    service, batcher, one = Service(), Batcher(), batching.REQUEST_OVERHEAD_BYTES
    batcher.memory.requests = Pool(11 * one, reserve=6 * one)
    puts = put_all(batcher, service.call())
    renewals = [batcher.write(service.call(), RenewLease(0, lease)) for lease in range(1, 6)]
    assert (await outcomes(puts))[10:] == [errors.TOO_MANY_REQUESTS] * 10
    assert [one == errors.TOO_MANY_REQUESTS for one in await outcomes(renewals)] == [False] * 3 + [True] * 2
    assert [len(one["keys"]) for one in service.calls] == [10, 3]
    assert service.shed == [("etcd", 1)] * 12


@simulated
async def test_calls_are_sized_by_cost():
    service, batcher = Service(), Batcher()
    updates = [Update(b"%d" % number, b"") for number in range(100)]
    await outcomes([batcher.write(service.call(), NestedTxn(0, [], updates)) for _ in range(25)])
    assert [len(one["keys"]) for one in service.calls] == [10, 10, 5]


@simulated
async def test_gets_do_not_share_a_call_with_ranges():
    service, batcher = Service(), Batcher()
    await outcomes(
        [batcher.read(service.call(), Range(0, key, end)) for key, end in [(b"a", b"z"), (b"k", b"k\0")] * 2]
    )
    assert [one["keys"] for one in service.calls] == [[b"a"] * 2, [b"k"] * 2]


@simulated
async def test_a_batch_keeps_no_result_while_its_other_requests_are_retried():
    class Large:
        pass

    results = weakref.WeakSet()

    def respond(keys):
        assert not results
        results.add(first := Large())
        return [first, *[ANSWERS_TOO_LARGE] * (len(keys) - 1)]

    async def put(key):
        await batcher.write(service.call(), Put(0, key, b""))

    service, batcher = Service(respond), Batcher()
    await asyncio.gather(*map(put, KEYS))
    assert [len(one["keys"]) for one in service.calls] == list(range(len(KEYS), 0, -1))


@simulated
async def test_a_bug_in_converting_a_result_reaches_its_caller():
    future = Batcher().write(Service().call(), Put(0, b"k", b""), lambda call, result: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        await asyncio.wait_for(future, 60)
