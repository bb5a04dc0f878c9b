"""A keyspace's max_txn_ops and max_request_bytes: setting them, and refusing what etcd refuses with the same flags."""

import itertools
import random
import shutil

import pytest

from kvstore.base.key_ranges import overlap
from kvstore.base.limits import KIB, MIB
from kvstore.operations.etcd import NestedTxn, Remove, Update
from kvstore.server.api.etcd import deletes, errors, kv_requests
from kvstore.server.api.etcd import messages as pb
from kvstore.server.api.etcd.request_limits import RequestLimits
from tests.cli.conftest import Kvctl
from tests.server.api.etcd.clients import GatewayClient, GrpcClient
from tests.server.api.etcd.large_requests import DEFAULTS, HIGHEST, limits_of, put_of, puts, refusal
from tests.server.api.etcd.servers import EtcdCluster, run_etcd


@pytest.fixture(scope="module")
def cluster():
    with EtcdCluster(1, etcd_listen=("127.0.0.1:0", "127.0.0.1:0=other")) as running:
        yield running


@pytest.fixture
def ctl(cluster):
    ctl = Kvctl(cluster.endpoints[0])
    yield ctl
    ctl("keyspaces", "set", "etcd", *DEFAULTS)


def transactions_around(limit):
    for count in (limit, limit + 1):
        yield {"success": puts(count)}
        yield {"failure": puts(count)}
        yield {"compare": [{"key": b"c"}] * count, "success": puts(1)}
        yield {"compare": [{"key": b"c"}] * count, "success": puts(limit), "failure": puts(limit)}
        yield {"success": [{"request_range": {"key": b"r"}}] * count}
        yield {"success": [{"request_txn": {"success": puts(count - 1)}}]}
        yield {"compare": [{"key": b"c"}] * 2, "failure": [{"request_txn": {"failure": puts(count - 2)}}]}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")
@pytest.mark.parametrize(("operations", "size"), [(1_024, 3 * MIB), (3, 4 * KIB)])
def test_the_refusals_are_those_of_etcd(cluster, ctl, tmp_path, operations, size):
    flags = f"--max-txn-ops={operations}", f"--max-request-bytes={size}"
    ctl("keyspaces", "set", "etcd", *flags)
    largest = RequestLimits(operations, size).write_bytes  # etcd's varies by a byte or two with its member's id
    requests = [("Txn", one) for one in transactions_around(operations)]
    requests += [("Put", put_of(largest - 1)), ("Put", put_of(largest + 3))]
    requests += [("Txn", {"success": [{"request_put": put_of(one)}]}) for one in (largest - 20, largest)]
    with run_etcd(tmp_path, *flags) as address:
        for kind in (GatewayClient, GrpcClient):
            if kind is GrpcClient:
                requests += [("Put", put_of(size + 512 * KIB + more)) for more in (0, 1)]
            with kind(address) as real, kind(cluster.etcd_address()) as ours:
                expected = [refusal(real, method, **fields) for method, fields in requests]
                assert [refusal(ours, method, **fields) for method, fields in requests] == expected
            assert {None, errors.TOO_MANY_OPERATIONS, errors.TOO_LARGE} <= set(expected)


@pytest.mark.medium
def test_a_change_applies_to_open_connections_of_that_keyspace_only(cluster, ctl):
    def refusals(client):
        proclaim = {"leader": {"key": b"nobody", "lease": 7}, "value": bytes(1_600 * KIB)}
        return [
            refusal(client, "Txn", success=puts(129)),
            refusal(client, "Put", **put_of(1_600 * KIB)),
            refusal(client, "Proclaim", **proclaim) == errors.TOO_LARGE,
        ]

    refused = [errors.TOO_MANY_OPERATIONS, errors.TOO_LARGE, True]
    with GrpcClient(cluster.etcd_address()) as client, GrpcClient(cluster.etcd_address("n1", "other")) as other:
        assert refusals(client) == refused
        result = ctl("keyspaces", "set", "etcd", *HIGHEST)
        assert "up to 1,024 operations per transaction, and 3.0 MiB per request" in result.stdout
        assert (refusals(client), refusals(other)) == ([None, None, False], refused)
        ctl("keyspaces", "set", "etcd", *DEFAULTS)
        assert refusals(client) == refused
        assert client.call("Range", key=b"large").kvs[0].value == put_of(1_600 * KIB)["value"]
        ctl("keyspaces", "set", "etcd", "--max-request-bytes", "1KiB")
        assert refusal(client, "Campaign", name=b"e", value=bytes(KIB)) == errors.TOO_LARGE


@pytest.mark.medium
def test_settings_are_bounded_listed_and_only_for_etcd_keyspaces(cluster, ctl):
    assert (limits_of(ctl, "etcd"), limits_of(ctl, "default")) == ((128, 1_536 * KIB), (None, None))
    for command in (("set", "etcd"), ("create", "new", "--kind", "etcd")):
        for flag, value, bounds in (
            ("--max-txn-ops", "1025", "from 1 to 1024"),
            ("--max-txn-ops", "0", "from 1 to 1024"),
            ("--max-request-bytes", "10MiB", "from 1024 to 3145728"),
        ):
            assert bounds in ctl.error("keyspaces", *command, flag, value, exit_code=1)
    for command in (("set", "default"), ("create", "new")):
        assert "only an etcd keyspace" in ctl.error("keyspaces", *command, "--max-txn-ops", "128", exit_code=1)
    for _ in range(2):
        ctl("keyspaces", "create", "new", "--kind", "etcd", "--max-txn-ops", "500")
    ctl("keyspaces", "set", "new", "--quota", "1GiB")
    assert limits_of(ctl, "new") == (500, 1_536 * KIB)
    assert ctl("keyspaces").stdout.splitlines()[-1].startswith("keyspace new: up to 500 operations")


def test_comparing_nested_puts_with_deletes_is_done_in_steps():
    nested = [
        {"request_txn": {"success": [one, {"request_delete_range": {"key": b"d", "range_end": b"e"}}]}}
        for one in puts(200)
    ]
    assert len(list(kv_requests.to_txn(pb.TxnRequest(success=nested), RequestLimits(1_024)))) >= 200


def test_overlapping_writes_are_those_that_comparing_all_pairs_finds():
    rng, keys = random.Random(1), [bytes([one]) for one in b"abcdefgh"]
    for _ in range(500):
        removes = [Remove(rng.choice(keys), rng.choice([*keys, b""])) for _ in range(rng.randrange(4))]
        updates = [Update(rng.choice(keys), b"") for _ in range(rng.randrange(3))]
        ranges = {id(one): (one.start, one.end) for one in removes}
        ranges |= {id(one): (one.key, one.key + b"\0") for one in updates}
        expected = {one for one, other in itertools.permutations(ranges, 2) if overlap(*ranges[one], *ranges[other])}
        assert deletes._overlapping(NestedTxn(0, [], removes, [NestedTxn(0, [], updates)])) == expected
