"""The Lease, Lock and Election services, through gRPC."""

import shutil
import subprocess
from contextlib import ExitStack, contextmanager

import pytest
from click.testing import CliRunner

from kvstore.cli.main import kvctl
from kvstore.server.api.etcd import errors
from kvstore.server.api.etcd.lease import RENEWALS_MAX
from kvstore.server.api.etcd.lock import LockQueue
from kvstore.server.api.etcd.rpc import Status
from kvstore.server.state import etcd_reads
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import TIMEOUT_SECONDS, GrpcClient, Refused


def grant(etcd):
    return etcd.call("LeaseGrant", TTL=3_600).ID


def refusal(etcd, method, **fields):
    with pytest.raises(Refused) as caught:
        etcd.call(method, **fields)
    return caught.value.code, caught.value.message


@contextmanager
def started(etcd, method, **fields):
    with etcd.stream(method) as call:
        call.send(**fields)
        call.finish()
        yield call


@pytest.fixture
def changes(etcd, prefix):
    """Returns the next response's events under the prefix."""
    with etcd.stream("Watch") as watch:
        watch.send(create_request={"key": prefix, "range_end": prefix + b"\xff"})
        assert watch.receive().created
        yield lambda: watch.receive().events


@pytest.mark.parametrize("lease", [-(1 << 63), -5, (1 << 63) - 1])
def test_a_lease_with_a_chosen_id(etcd, prefix, lease):
    assert lease == etcd.call("LeaseGrant", ID=lease, TTL=600).ID
    assert refusal(etcd, "LeaseGrant", ID=lease)[0] == Status.FAILED_PRECONDITION
    etcd.call("Put", key=prefix + b"b", lease=lease)
    revision = etcd.call("Put", key=prefix + b"a", lease=lease).header.revision
    info = etcd.call("LeaseTimeToLive", ID=lease, keys=True)
    assert (info.grantedTTL, info.keys) == (600, [prefix + b"a", prefix + b"b"])
    assert 0 < info.TTL < 600
    assert lease in [one.ID for one in etcd.call("LeaseLeases").leases]
    assert etcd.call("LeaseRevoke", ID=lease).header.revision > info.header.revision >= revision
    assert etcd.call("Range", key=prefix, range_end=prefix + b"z").count == 0
    assert etcd.call("LeaseTimeToLive", ID=lease).TTL == -1
    assert refusal(etcd, "LeaseRevoke", ID=lease)[0] == Status.NOT_FOUND


def test_a_list_of_keys_takes_memory_from_the_pool(etcd_cluster, etcd, prefix):
    lease, keys = grant(etcd), [prefix + b"%02000d" % number for number in range(50)]
    etcd.call("Txn", success=[{"request_put": {"key": key, "lease": lease}} for key in keys])
    assert list(etcd.call("LeaseTimeToLive", ID=lease, keys=True).keys) == keys
    with pytest.MonkeyPatch.context() as patch:
        for name in etcd_cluster.nodes:
            patch.setattr(etcd_cluster.memory(name).responses, "total", 90_000)
        assert refusal(etcd, "LeaseTimeToLive", ID=lease, keys=True) == (
            errors.TOO_MANY_REQUESTS.status,
            errors.TOO_MANY_REQUESTS.message,
        )
        assert etcd.call("LeaseTimeToLive", ID=lease).TTL > 0


def test_ttl_limits(etcd):
    assert [etcd.call("LeaseGrant", TTL=ttl).TTL for ttl in (-1, 1, 9 * 10**9)] == [2, 2, 9 * 10**9]
    assert refusal(etcd, "LeaseGrant", TTL=9 * 10**9 + 1)[0] == Status.OUT_OF_RANGE


def test_pipelined_renewals_are_answered_in_order(etcd):
    expected = [(grant(etcd), 3_600), (0, 0), (-404, 0)] * (RENEWALS_MAX // 2)
    with etcd.stream("LeaseKeepAlive") as stream:
        for lease, _ in expected:
            stream.send(ID=lease)
        stream.finish()
        assert [(one.ID, one.TTL) for one in iter(stream.receive, None)] == expected


def test_waiters_that_leave_do_not_win_or_let_others_pass(etcd, prefix, changes):
    name, leases = prefix + b"lock", [grant(etcd) for _ in range(4)]
    keys = [b"%b/%x" % (name, lease) for lease in leases]

    @contextmanager
    def waiter(number):
        with started(etcd, "Lock", name=name, lease=leases[number]) as call:
            assert changes()[0].kv.key == keys[number]
            yield call

    with waiter(0) as holder, waiter(1) as revoked, waiter(2) as cancelled, waiter(3) as last:
        assert holder.receive().key == etcd.call("Lock", name=name, lease=leases[0]).key == keys[0]
        assert changes()[0].kv.key == keys[0]
        cancelled.__exit__()
        assert changes()[0].kv.key == keys[2]
        etcd.call("LeaseRevoke", ID=leases[1])
        with pytest.raises(Refused, match="session is expired"):
            revoked.receive()
        released = etcd.call("Unlock", key=keys[0]).header.revision
        assert last.receive().header.revision >= released


def test_the_contenders_of_a_long_queue_search_it_in_turn_and_win_in_order(etcd, prefix, monkeypatch):
    monkeypatch.setattr(etcd_reads, "PAGE_KEYS", 2)
    search, running, most = LockQueue._search, set(), []

    async def counted(queue, read):
        running.add(queue)
        most.append(len(running))
        try:
            return await search(queue, read)
        finally:
            running.remove(queue)

    monkeypatch.setattr(LockQueue, "_search", counted)
    name, leases = prefix + b"lock", [grant(etcd) for _ in range(12)]
    keys = [b"%b/%x" % (name, lease) for lease in leases]
    for key, lease in zip(keys, leases, strict=True):
        etcd.call("Put", key=key, lease=lease)
    with ExitStack() as stack:
        calls = [stack.enter_context(started(etcd, "Lock", name=name, lease=lease)) for lease in leases]
        eventually(lambda: len(most) == len(calls) and not running)
        assert set(most) == {1}
        released = 0
        for call, key in zip(calls, keys, strict=True):
            assert call.receive().header.revision >= released
            released = etcd.call("Unlock", key=key).header.revision


def test_an_observer_waits_for_memory_before_it_copies_a_large_value(etcd_cluster, prefix):
    pool, name, values = (
        etcd_cluster.memory("n1").responses,
        prefix + b"vote",
        [bytes([one]) * 100_000 for one in b"ab"],
    )
    with GrpcClient(etcd_cluster.etcd_address("n1")) as etcd, GrpcClient(etcd_cluster.etcd_address("n2")) as other:
        leader = other.call("Campaign", name=name, lease=grant(other), value=values[0]).leader
        with started(etcd, "Observe", name=name) as observer:
            assert observer.receive().kv.value == values[0]
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(pool, "total", 90_000)
                for value in (values[1], b"small"):
                    other.call("Proclaim", leader=leader, value=value)
                eventually(lambda: pool._waiting)
            etcd.call("Range", key=name)  # releasing its memory wakes the observer
            assert [observer.receive().kv.value for _ in range(2)] == [values[1], b"small"]


@pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcdctl is not installed")
def test_a_lock_of_the_go_client_excludes_the_service(etcd_cluster, etcd, prefix, changes):
    name = prefix + b"lock"
    command = ["etcdctl", "--endpoints", etcd_cluster.etcd_address("n2"), "lock", name]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        try:
            held = changes()[0].kv
            assert holder.stdout.readline().strip() == held.key == b"%b/%x" % (name, held.lease)
            with started(etcd, "Lock", name=name, lease=grant(etcd)) as waiter:
                changes()
                holder.terminate()
                assert waiter.receive().header.revision >= changes()[0].kv.mod_revision
            holder.wait(TIMEOUT_SECONDS)
        finally:
            holder.kill()


def test_an_observer_sees_every_leader_and_proclamation(etcd, prefix, changes):
    name = prefix + b"election"
    with started(etcd, "Observe", name=name) as observer:
        first = etcd.call("Campaign", name=name, lease=grant(etcd), value=b"a").leader
        assert observer.receive().kv == changes()[0].kv
        with started(etcd, "Campaign", name=name, lease=grant(etcd), value=b"c") as rival:
            changes()
            etcd.call("Proclaim", leader=first, value=b"b")
            etcd.call("Resign", leader=first)
            etcd.call("LeaseRevoke", ID=rival.receive().leader.lease)
        etcd.call("Campaign", name=name, lease=grant(etcd), value=b"d")
        assert [observer.receive().kv.value for _ in range(3)] == [b"b", b"c", b"d"]


def test_elections_and_locks_answer_like_etcd(etcd, real_etcd, prefix):
    def transcript(client, versions):
        client.call("LeaseGrant", ID=-77, TTL=600)
        leader = client.call("Campaign", name=prefix, lease=-77, value=b"a").leader
        for value in (b"a", b"b"):
            assert client.call("Campaign", name=prefix, lease=-77, value=value).leader == leader
            found = client.call("Leader", name=prefix).kv
            yield found.key, found.value, found.lease
            versions.append(found.version)
        client.call("Resign", leader=leader)
        client.call("Resign", leader=leader)
        yield refusal(client, "Proclaim", leader=leader)
        yield refusal(client, "Leader", name=prefix)
        yield [refusal(client, method) for method in ("Proclaim", "Resign", "Unlock")]
        yield [refusal(client, method, name=prefix, lease=-404) for method in ("Lock", "Campaign")]
        lease = int(client.call("Lock", name=prefix).key.rpartition(b"/")[2], 16)
        yield client.call("LeaseTimeToLive", ID=lease).grantedTTL
        key = client.call("Lock", name=prefix, lease=lease).key
        versions.append(client.call("Range", key=key).kvs[0].version)
        client.call("LeaseRevoke", ID=lease)

    ours, theirs = [], []
    with GrpcClient(real_etcd) as reference:
        assert list(transcript(etcd, ours)) == list(transcript(reference, theirs))
    # After a repeated campaign, one with a new value, and a repeated lock. etcd writes the key again only for a new
    # value. Here every call writes it, so that an abandoned call sees that a retry has joined, and leaves the key.
    assert (ours, theirs) == ([2, 3, 2], [1, 2, 1])


def test_native_clients_accept_a_negative_id(etcd_cluster, etcd, prefix):
    etcd.call("LeaseGrant", ID=-88, TTL=600)
    with etcd_cluster.sync_client(keyspace="etcd") as client:
        client.put(prefix, b"", lease=-88)
        assert client.renew_lease(-88) == 600
        assert list(client.lease_info(-88, keys=True).keys) == [prefix]
    revoke = ["--endpoints", etcd_cluster.address("n1"), "--keyspace", "etcd", "lease", "revoke", "--"]
    assert [CliRunner().invoke(kvctl, [*revoke, lease]).exit_code for lease in ("0", "-88")] == [2, 0]
    assert etcd.call("Range", key=prefix).count == 0
