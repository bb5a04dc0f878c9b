"""A call of several steps that is refused leaves nothing behind, or reports that its outcome is unknown."""

import asyncio
from types import SimpleNamespace

import pytest

from jepsen.sim.loop import simulated
from kvstore.operations.leases import LeaseTtl, RevokeLease
from kvstore.server.api.etcd import errors, lock
from kvstore.server.api.etcd.batcher import Batcher
from tests.server.api.etcd.clients import Refused


def leases(etcd):
    return {one.ID for one in etcd.call("LeaseLeases").leases}


def refuse(monkeypatch, method, error, wanted):
    original = getattr(Batcher, method)

    def intercepted(batcher, call, operation, *rest, **options):
        if not wanted(operation):
            return original(batcher, call, operation, *rest, **options)
        future = asyncio.get_running_loop().create_future()
        future.set_exception(error())
        return future

    monkeypatch.setattr(Batcher, method, intercepted)


def test_a_refused_call_revokes_the_lease_that_it_granted(etcd, prefix):
    before, too_long = leases(etcd), prefix + b"x" * 5_000
    requests = {
        "Lock": {"name": too_long},
        "Campaign": {"name": too_long},
        "Proclaim": {"leader": {"key": prefix, "rev": 5}},
    }
    for method, request in requests.items():
        with pytest.raises(Refused, match=r"too large|not leader"):
            etcd.call(method, **request)
        assert leases(etcd) <= before, method


@pytest.mark.parametrize("own_lease", [False, True])
def test_a_contender_that_cannot_leave_the_queue_reports_an_unknown_outcome(etcd, prefix, monkeypatch, own_lease):
    monkeypatch.setattr(lock, "RETRY_SECONDS", 0)
    lease = etcd.call("LeaseGrant", TTL=60).ID if own_lease else 0
    queue = {"key": prefix, "range_end": prefix + b"z"}
    refuse(monkeypatch, "read", errors.PERMISSION_DENIED, lambda one: isinstance(one, LeaseTtl))
    with pytest.raises(Refused, match="permission denied"):
        etcd.call("Lock", name=prefix, lease=lease)
    assert not etcd.call("Range", **queue).kvs

    def leaves(one):
        return isinstance(one, RevokeLease) or not getattr(one, "otherwise", True)

    with monkeypatch.context() as patch:
        refuse(patch, "write", errors.TOO_MANY_REQUESTS, leaves)
        with pytest.raises(Refused, match="timed out"):
            etcd.call("Lock", name=prefix, lease=lease)
    etcd.call("LeaseRevoke", ID=etcd.call("Range", **queue).kvs[0].lease)


@simulated
async def test_a_join_that_is_refused_after_its_call_was_cancelled_is_not_reported_as_a_bug():
    joining = asyncio.get_running_loop().create_future()
    queue = lock.LockQueue(SimpleNamespace(write=lambda *_: joining), None, b"name")
    acquiring = asyncio.create_task(queue.acquire(lease=1))
    await asyncio.sleep(1)
    acquiring.cancel()
    await asyncio.sleep(1)
    joining.set_exception(errors.TOO_MANY_REQUESTS())
    with pytest.raises(asyncio.CancelledError):
        await acquiring
