"""Calls with the same lease share one key in the queue of a lock or election. None takes it away from another."""

import asyncio
from contextlib import ExitStack

import pytest

from kvstore.server.api.etcd.lock import LockQueue
from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import GrpcClient, Refused

pytestmark = [pytest.mark.medium, pytest.mark.parametrize("method", ["Lock", "Campaign"])]


class Queue:
    """A holder, and the calls of a second contender. Its calls on n2 are `frozen`: they wait, but never wake."""

    def __init__(self, cluster, etcd, name, method, stack, monkeypatch):
        self.cluster, self.etcd, self.name, self.method, self.stack = cluster, etcd, name, method, stack
        self.waiting, self.left = [], []
        first, self.lease = (etcd.call("LeaseGrant", TTL=600).ID for _ in range(2))
        self.held, self.key = (b"%b/%x" % (name, lease) for lease in (first, self.lease))
        etcd.call(method, name=name, lease=first)
        wait, leave = LockQueue._until_deleted, LockQueue._leave
        frozen = etcd_member(cluster, "n2")

        async def waiting(queue, *tickets):
            if queue._call.header(0).member_id == frozen:
                self.waiting.append(queue)
                await asyncio.Event().wait()
            await wait(queue, *tickets)

        async def leaving(queue, *arguments):
            self.left.append(done := await leave(queue, *arguments))
            return done

        monkeypatch.setattr(LockQueue, "_until_deleted", waiting)
        monkeypatch.setattr(LockQueue, "_leave", leaving)

    def record(self):
        return next(iter(self.etcd.call("Range", key=self.key).kvs), None)

    def join(self, node):
        """Return the call, once it waits."""
        before, frozen = self.record(), len(self.waiting)
        call = self.stack.enter_context(self.connect(node).stream(self.method))
        call.send(name=self.name, lease=self.lease)
        call.finish()
        if node == "n2":
            eventually(lambda: len(self.waiting) > frozen)
        else:
            eventually(lambda: self.record() != before and self.watches(node) == 2)
        return call

    def connect(self, node):
        return self.stack.enter_context(GrpcClient(self.cluster.etcd_address(node)))

    def watches(self, node):
        return self.cluster.nodes[node].metrics.gauge("kvstore_watches")[""]

    def abandon(self, call):
        count = len(self.left)
        call.__exit__()
        eventually(lambda: len(self.left) > count)

    def release(self):
        self.etcd.call("Unlock", key=self.held)


def etcd_member(cluster, node):
    with GrpcClient(cluster.etcd_address(node)) as client:
        return client.call("MemberList").header.member_id


@pytest.fixture
def queue(etcd_cluster, etcd, prefix, method, monkeypatch):
    with ExitStack() as stack:
        yield (made := Queue(etcd_cluster, etcd, prefix + b"job", method, stack, monkeypatch))
        etcd.call("LeaseRevoke", ID=made.lease)


@pytest.mark.parametrize("order", [("n2", "n3"), ("n3", "n2")], ids=["stale-first", "stale-last"])
def test_an_abandoned_call_leaves_the_key_that_another_has_won(queue, order):
    calls = {node: queue.join(node) for node in order}
    queue.release()
    assert calls["n3"].receive().header.revision
    won = queue.record()
    queue.abandon(calls["n2"])
    assert queue.record() == won is not None


def test_an_abandoned_call_leaves_its_place_to_a_retry(queue):
    stale, retry = queue.join("n2"), queue.join("n3")
    place = queue.record()
    queue.abandon(stale)
    assert queue.record() == place
    queue.release()
    assert retry.receive().header.revision


def test_a_waiter_joins_again_if_a_call_that_arrived_late_takes_the_key_back(queue):
    waiter, place = queue.join("n3"), queue.record()
    queue.abandon(queue.join("n2"))
    eventually(lambda: (now := queue.record()) and now.create_revision > place.create_revision)
    queue.release()
    assert waiter.receive().header.revision


def test_a_waiter_whose_key_is_deleted_does_not_join_again(queue):
    waiter = queue.join("n3")
    queue.etcd.call("DeleteRange", key=queue.key)
    with pytest.raises(Refused, match="session is expired"):
        waiter.receive()
    assert queue.record() is None


def test_an_abandoned_retry_leaves_the_queue(queue):
    queue.join("n2")
    queue.abandon(queue.join("n3"))
    assert queue.record() is None


def test_a_single_call_that_is_abandoned_at_the_head_leaves_the_queue(queue):
    call = queue.join("n2")
    queue.release()
    queue.abandon(call)
    assert queue.record() is None
