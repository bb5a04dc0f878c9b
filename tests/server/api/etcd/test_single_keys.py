"""The direct handlers on simulated nodes: the same responses as the general code, also while leaders change."""

import asyncio
import random
from itertools import permutations

import pytest
from msgspec.structs import asdict

from kvstore.base.errors import Code, KVError
from kvstore.operations import Get, Put
from kvstore.operations.etcd import KeyValue
from kvstore.operations.leases import GrantLease
from kvstore.server.api.etcd import errors, kv, kv_requests
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.batcher import Batcher
from kvstore.server.api.etcd.composed import Composed, varint
from kvstore.server.api.etcd.ordering import serialize
from kvstore.server.api.etcd.rpc import Call, RpcError
from kvstore.server.router.router import ShardRouter
from kvstore.server.service.authenticator import ANONYMOUS
from kvstore.server.service.gate import Gate
from kvstore.wire.stream import Refused
from tests.server.api.etcd.random_requests import LEASES, RandomRequests
from tests.server.api.etcd.simulated import _expose_services, create_keyspace  # noqa: F401
from tests.server.service.watch_world import run


def header(revision):
    return pb.ResponseHeader(cluster_id=2**63 - 1, member_id=300, revision=revision, raft_term=1)


class Front:
    """The KV service of one node."""

    def __init__(self, world, name):
        service, self.batcher = world.cluster.machines[name].node.service, Batcher()
        self.call = Call(service, ANONYMOUS, "etcd", header, lambda: True, 7_000, origin=header(0).SerializeToString())
        self.methods = {one.path.rpartition("/")[2]: one for one in kv.methods(self.batcher)}

    async def ask(self, name, **fields):
        method = self.methods[name]
        try:
            response = await method.unary(self.call, method.request(**fields))
        except RpcError as error:
            return error.status, error.message
        if isinstance(response, Composed):
            response = b"".join(response.pieces())
        return getattr(pb, f"{name}Response").FromString(response) if isinstance(response, bytes) else response


class ShortRequests(RandomRequests):
    def span(self):
        return super().span() if self.chance(0.05) else {"key": self.key()}

    def range(self):
        return super().range() | self.span() if self.chance(0.3) else self.span()

    def short_txn(self):
        return {
            "compare": [self.compare() for _ in range(self.pick(0, 1, 1, 2))],
            "success": [self.operation(3)],
            "failure": [self.operation(3) for _ in range(self.pick(0, 1))],
        }


def taken_with_equal_responses(monkeypatch, translator, responses):
    """Assert that the responses are the same without the translator, and return how many requests it took."""
    taken, translate = [], getattr(kv_requests, translator)
    monkeypatch.setattr(kv_requests, translator, lambda *given: taken.append(translate(*given)) or taken[-1])
    direct = responses()
    monkeypatch.setattr(kv_requests, translator, lambda *_: None)
    assert direct == responses()
    return sum(map(bool, taken))


@pytest.mark.slow
def test_short_transactions_get_the_responses_of_the_general_code(monkeypatch):
    def responses():
        seen = []

        async def scenario(world):
            replicas, requests = await create_keyspace(world), ShortRequests(1)
            front = Front(world, next(name for name, one in replicas().items() if one.is_leader))
            for lease in LEASES[:3]:
                await front.batcher.write(front.call, GrantLease(0, lease, 3_600_000))
            for _ in range(500):
                seen.append(await front.ask("Txn", **requests.short_txn()))
                requests.revision = (await front.ask("Range", key=b"a")).header.revision
            seen.append(dict(front.call.traffic.txn_steps))

        run(scenario, nodes=1)
        return seen

    assert taken_with_equal_responses(monkeypatch, "to_short_txn", responses) > 150


def txn_of_puts(requests):
    """Mostly valid and plain. Otherwise it has an option, another operation, or a key that is empty or repeated."""
    keys = requests.random.sample([b"k%d" % number for number in range(200)], requests.pick(2, 2, 9, 128, 129))
    success = [{"request_put": {"key": key, "value": requests.pick(b"", b"v", bytes(200))}} for key in keys]
    if requests.chance(0.3):
        option = requests.pick({"lease": LEASES[0]}, {"prev_kv": True}, {"ignore_value": True}, {"ignore_lease": True})
        put = requests.pick({"key": b"k200", **option}, {"key": keys[0]}, {"key": b""}, {"key": bytes(5_000)})
        success[-1] = requests.pick(*[{"request_put": put}] * 3, {"request_range": {"key": b"k1"}}, {})
    return {"success": success}


@pytest.mark.slow
def test_transactions_of_puts_get_the_responses_of_the_general_code(monkeypatch):
    def responses():
        seen = []

        async def scenario(world):
            replicas, requests = await create_keyspace(world), RandomRequests(1)
            front = Front(world, next(name for name, one in replicas().items() if not one.is_leader))
            await front.batcher.write(front.call, GrantLease(0, LEASES[0], 3_600_000))
            for number in range(120):
                seen.append(await front.ask("Txn", **txn_of_puts(requests)))
                seen.append(await front.ask("Put", key=b"k%d" % number, lease=LEASES[0] * (number % 2)))
            past = range(1, seen[-1].header.revision, 7)
            seen.extend([await front.ask("Range", key=b"k", range_end=b"l", revision=one) for one in past])
            seen.append(dict(front.call.traffic.txn_steps))

        run(scenario, nodes=3)
        return seen

    assert 60 < taken_with_equal_responses(monkeypatch, "to_put_all", responses) < 100


def submitted(service, operation, **options):
    answers = asyncio.Queue()
    assert service.submit("default", [operation], answers.put_nowait, timeout_ms=1_000, **options)
    return answers.get()


def refuse_once(monkeypatch, refused):
    mutate, refusals = ShardRouter.mutate, [refused]

    def refusing(router, frame, operations, reply, *rest):
        if refusals and getattr(operations[0], "key", None) == b"k":
            return reply(refusals.pop())
        return mutate(router, frame, operations, reply, *rest)

    monkeypatch.setattr(ShardRouter, "mutate", refusing)


def test_an_unknown_outcome_stays_unknown_when_no_time_is_left(monkeypatch):
    async def scenario(world):
        refuse_once(monkeypatch, Refused(0, 0, Code.TIMEOUT, "late", False, 0))
        resume = await submitted(world.cluster.machines["n1"].node.service, Put(1, b"k", b""), session=bytes(16))
        with pytest.raises(KVError) as raised:
            await resume(0)
        assert not raised.value.definite

    run(scenario, nodes=1)


def test_a_continued_write_is_admitted_once(monkeypatch):
    async def scenario(world):
        service, admit, admitted = world.cluster.machines["n1"].node.service, Gate.admit, []
        monkeypatch.setattr(Gate, "admit", lambda *args, **rest: admitted.append(args[2]) or admit(*args, **rest))
        refuse_once(monkeypatch, Refused(0, 0, Code.NOT_LEADER, "deposed", True, 0))
        resume = await submitted(service, put := Put(1, b"k", b"v"), session=bytes(16))
        (revision,) = (await resume(1_000)).results
        assert admitted.count([put]) == 1
        assert (await submitted(service, Get(0, b"k"))).results[0].mod_revision == revision

    run(scenario, nodes=1)


def test_records_are_encoded_as_protobuf_encodes_them():
    rng = random.Random(0)
    numbers = [number for bits in range(1, 64) for number in (2**bits - 1, 2 ** (bits - 1))]
    for number in numbers:
        assert b"\x18" + varint(number) == pb.ResponseHeader(revision=number).SerializeToString()
    for _ in range(500):
        key, value = rng.randbytes(rng.choice([1, 127, 128])), rng.randbytes(rng.choice([0, 1, 128, 16_384]))
        item = KeyValue(key, value, *rng.choices(numbers, k=3), rng.choice([0, 0, -(2**63), -1, *numbers]))
        assert serialize([item]) == pb.RangeResponse(kvs=[asdict(item)]).SerializeToString()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["transfer", "isolate"])
def test_updates_at_a_leader_that_is_replaced_take_effect_once(fault):
    async def scenario(world):
        replicas = await create_keyspace(world)
        outcomes, stop = [], asyncio.Event()
        fronts = {name: Front(world, name) for name in world.cluster.names}

        async def update(front, key):
            compare = [{"key": key, "target": "VERSION", "result": "GREATER", "version": -1}]
            while not stop.is_set():
                outcomes.append((key, await front.ask("Txn", compare=compare, success=[{"request_put": {"key": key}}])))
                await asyncio.sleep(world.rng.random() / 100)

        for round_ in range(3):
            leader, shard = next((name, one.group) for name, one in replicas().items() if one.is_leader)
            stop.clear()
            writers = [asyncio.ensure_future(update(fronts[leader], b"%d/%d" % (round_, at))) for at in range(8)]
            await asyncio.sleep(0.05)
            if fault == "transfer":
                other = next(name for name in fronts if name != leader)
                await world.admin(lambda admin, shard=shard, other=other: admin.transfer(shard, other))
            else:
                links = [pair for pair in permutations(world.cluster.ends(), 2) if world.cluster.end_of(leader) in pair]
                world.cluster.network.cut(links)
                await asyncio.sleep(3)
                world.cluster.network.heal(links)
            await asyncio.sleep(0.2)
            stop.set()
            await asyncio.gather(*writers)
            await asyncio.sleep(3)
        assert not [one for _, one in outcomes if isinstance(one, tuple) and one != errors.TIMED_OUT]
        stored = (await fronts["n1"].ask("Range", key=b"0", range_end=b"9")).kvs
        assert len(stored) == 24
        for item in stored:
            mine = [isinstance(one, tuple) for key, one in outcomes if key == item.key]
            assert mine.count(False) <= item.version <= len(mine)
        assert not any(front.call.traffic.writes_pending for front in fronts.values())

    run(scenario, nodes=3)
