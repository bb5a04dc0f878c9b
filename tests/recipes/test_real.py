"""Blocking recipes, examples, documentation and `kvctl lock` against one real node."""

import asyncio
import runpy
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import unquote

import pytest
from prometheus_client import CollectorRegistry

from kvstore.cli.coordination import lock as lock_command
from kvstore.client import Client, Forbidden, Invalid, QuotaExceeded, TooLarge
from kvstore.recipes import Election, Lock, LockLost, Queue, Registry
from kvstore.server.meta.policy import Grant
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.cli.conftest import Kvctl
from tests.server.service.secured import credential, secured, token

ROOT = Path(__file__).parents[2]
OUTPUT = {
    "queue_jobs": "paid: 70\ndead after 3 attempts: thirty\n",
    "transfer": "total: 100\n3 of 5 transfers succeeded\n",
    "lock": "pages: 5\nthe former holder's write was rejected\n",
    "election": "leader: a\nleader: b\n",
    "registry": "at start: {'a': b'web-a:80'}\nb joined: {'a': b'web-a:80', 'b': b'web-b:80'}\n"
    "b left: {'a': b'web-a:80'}\n",
}


@pytest.fixture(scope="module")
def node():
    with ThreadedCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
def kv(node):
    with node.sync_client(timeout=30) as client:
        yield client


@pytest.mark.parametrize("name", OUTPUT)
def test_example(node, name, capsys):
    if (work := runpy.run_path(str(ROOT / "examples" / f"{name}.py"))["main"](node.endpoints[0])) is not None:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(work)
    assert capsys.readouterr().out == OUTPUT[name]


def test_misuse(node, kv):
    for error, call in (
        (Invalid, lambda: Lock(kv, "")),
        (Invalid, lambda: Lock(kv, "a", ttl=0).acquire()),
        (Invalid, lambda: Lock(kv, "a").acquire(float("nan"))),
        (Invalid, lambda: Registry(kv, "a").register("b/c")),
        (TooLarge, lambda: Lock(kv, "a" * 10_000).acquire()),
        (TooLarge, lambda: Election(kv, "a", value=bytes(2_000))),
        (TypeError, lambda: Lock("a", kv)),
        (TypeError, lambda: Lock(kv, "a", lease=7)),
        (TypeError, lambda: Lock(Client(node.endpoints), "a").__enter__()),
        (RuntimeError, lambda: kv.put("a", "", fence=Lock(kv, "a"))),
        (RuntimeError, lambda: next(Registry(kv, "a").observe())),
    ):
        with pytest.raises(error):
            call()
    with pytest.raises(LockLost), kv.lease(60) as lease, Lock(kv, "misuse", lease=lease) as lock:
        with pytest.raises(RuntimeError, match="in use"):
            lock.acquire()
        assert not lock.wait_lost(0)
        kv.close()
        assert lock.lost


def test_a_caller_that_was_refused_a_shared_lock_does_not_release_it(kv):
    def careless(lock):
        try:
            lock.acquire()
        finally:
            lock.release()

    async def in_tasks(client):
        async def careless_task():
            try:
                await shared.acquire()
            finally:
                await shared.release()

        async with Lock(client, "shared", 60) as shared:
            with pytest.raises(RuntimeError, match="in use"):
                await asyncio.create_task(careless_task())
            assert not shared.lost

    kv.run(in_tasks)
    with ThreadPoolExecutor(1) as other:
        with Lock(kv, "shared", 60) as lock:
            with pytest.raises(RuntimeError, match="in use"):
                other.submit(careless, lock).result()
            assert not lock.lost
        other.submit(careless, lock).result()  # once it has acquired the lock, it releases it
    assert kv.count(prefix="shared/") == 0


def test_leaving_a_block_whose_lock_was_lost_raises(kv):
    with pytest.raises(LockLost), Lock(kv, "broken", 60) as lock:
        kv.delete(lock.key)
    with lock:
        kv.delete(lock.key)
        lock.release()
    assert kv.count(prefix="broken") == 0


def test_kvctl_reports_a_loss_that_it_has_not_noticed(node, kv, monkeypatch):
    async def supervise(held, job, interval):
        code = await original(held, job, interval)
        kv.delete(held.key)  # blocks the loop, so no event arrives before the release
        return code

    original = lock_command._supervise
    monkeypatch.setattr(lock_command, "_supervise", supervise)
    assert "LOCK_LOST" in Kvctl(node.endpoints[0]).error("lock", "late", "--", "true", exit_code=5)


def test_an_interrupt_just_after_the_grant_releases(kv, monkeypatch):
    def interrupted(work):
        monkeypatch.undo()
        kv.run(work)
        raise KeyboardInterrupt

    monkeypatch.setattr(kv, "run", interrupted)
    with pytest.raises(KeyboardInterrupt):
        Lock(kv, "interrupted").acquire()
    assert kv.count(prefix="interrupted") == 0


async def test_a_prefix_grant_is_enough():
    async with secured() as api:
        await api.set_credentials({"app": credential("app", Grant("default", "write", b"a/"))})
        async with api.cluster.client(token=token("app"), timeout=30) as kv:
            async with Election(kv, "a") as election, election.observe() as view, Registry(kv, "a").register("x"):
                await kv.put("a/data", "", fence=election)
                assert view.current.token == election.token
            for denied in (Lock(kv, "b"), Registry(kv, "b").register("x"), Registry(kv, "b").observe()):
                with pytest.raises(Forbidden):
                    await denied.__aenter__()


def test_kvctl_exit_codes(node, kv, tmp_path):
    ctl = Kvctl(node.endpoints[0])
    ctl("lock", "codes", "--", "sh", "-c", "exit 7", exit_code=7)
    ctl("lock", "codes", "--", "sh", "-c", "kill -9 $$", exit_code=137)
    ctl.error("lock", "codes", "--", str(tmp_path / "missing"), exit_code=127)
    ctl.error("lock", "codes", "--", str(tmp_path), exit_code=126)
    with Lock(kv, "codes", timeout=0):
        assert "LOCK_TIMEOUT" in ctl.error("lock", "codes", "--wait", "0", "--", "true", exit_code=4)
    assert kv.count(prefix="codes") == 0


@pytest.mark.slow
def test_kvctl_does_not_take_an_outage_for_a_held_lock(monkeypatch):
    monkeypatch.setattr("kvstore.recipes.ticket.REQUEST_SECONDS", 0.2)
    said = Kvctl("127.0.0.1:1").error("lock", "codes", "--wait", "0", "--", "true", exit_code=1)
    assert "UNAVAILABLE: the queue could not be joined" in said


@contextmanager
def locking(node, script):
    """The scripts wait by reading standard input, so they end with the block."""
    program = [sys.executable, "-c", "from kvstore.cli.main import kvctl; kvctl()", "--endpoints", node.endpoints[0]]
    command = [*program, "lock", "cli", "--kill-after", "0", "--", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_kvctl_passes_signals_on_and_leaves_the_queue(node, kv):
    with kv.watch(prefix="cli/") as events, locking(node, "echo $KVSTORE_LOCK_TOKEN; exec cat") as holder:
        assert int(holder.stdout.readline()) == events.next(60).create_revision
        with locking(node, "echo ran") as waiter:
            assert events.next(60).type == "put"
            waiter.terminate()
            assert (waiter.wait(60), waiter.stdout.read()) == (128 + signal.SIGTERM, "")
        holder.send_signal(signal.SIGUSR1)
        assert holder.wait(60) == 128 + signal.SIGUSR1
    assert kv.count(prefix="cli/") == 0


def test_kvctl_kills_the_command_and_its_children_when_the_lock_is_lost(node, kv):
    with locking(node, "trap '' TERM; echo $KVSTORE_FENCE; cat; echo survived") as holder:
        assert kv.delete(unquote(holder.stdout.readline().strip().partition(":")[2]))
        assert (holder.wait(60), holder.stdout.read()) == (5, "")


def test_queue_misuse(kv):
    queue = Queue(kv, "n" * 200)
    queue.enqueue(bytes(1 << 20), dedup_id="d" * 200)
    message = queue.claim(0)
    for error, call in (
        (Invalid, lambda: Queue(kv, "a/{queue-00}/due")),
        (Invalid, lambda: Queue(kv, "a", visibility=0)),
        (Invalid, lambda: Queue(kv, "a", partitions=65)),
        (Invalid, lambda: Queue(kv, "n" * 200, partitions=2).enqueue("")),
        (Invalid, lambda: Queue(kv, "a").ack(message)),
        (Invalid, lambda: queue.enqueue("", delay=float("nan"))),
        (Invalid, lambda: queue.enqueue("", dedup_id="")),
        (Invalid, lambda: queue.purge_dead("")),
        (TooLarge, lambda: Queue(kv, "n" * 201)),
        (TooLarge, lambda: queue.enqueue(bytes(2 << 20))),
        (TypeError, lambda: queue.enqueue({})),
        (TypeError, lambda: queue.enqueue("", txn=kv)),
        (TypeError, lambda: queue.nack(message, delay="1")),
        (TypeError, lambda: queue.ack(message.id)),
    ):
        with pytest.raises(error):
            call()
    queue.ack(message)
    assert queue.claim(0) is None


@pytest.mark.slow
def test_a_used_up_overdraft_pauses_deliveries_and_says_why(node, caplog, monkeypatch):
    monkeypatch.setattr("kvstore.server.quotas.quota.overdraft_bytes", lambda *_: 0)
    ctl, registry, handled = Kvctl(node.endpoints[0]), CollectorRegistry(), []
    ctl("keyspaces", "create", "full")
    ctl("keyspaces", "set", "full", "--quota", "10KiB")
    with node.sync_client(keyspace="full", timeout=4) as kv:
        queue = Queue(kv, "q")
        queue.enqueue(bytes(20_000))

        def is_full():
            try:
                kv.put("probe", "")
            except QuotaExceeded:
                return True
            return False

        eventually(is_full, seconds=60)
        for timeout in (0, 1):
            with pytest.raises(QuotaExceeded):
                queue.claim(timeout)
        assert caplog.text.count("a claim waits, because the keyspace has reached its quota") == 1

        with queue.consume(handled.append, registry=registry):
            eventually(lambda: "cannot claim a message of queue 'q': the keyspace has reached" in caplog.text)
            assert registry.get_sample_value("kvstore_consumer_errors_total", {"keyspace": "full", "queue": "q"}) >= 1
            ctl("keyspaces", "set", "full", "--quota", "1MiB")
            eventually(lambda: handled)
        assert [message.attempt for message in handled] == [1]


def test_kvctl_queue(node, kv):
    ctl, queue = Kvctl(node.endpoints[0]), Queue(kv, "cli")
    id = ctl.json("queue", "put", "cli", "-", "--dedup-id", "a", stdin=b"\x1b[2J")["id"]
    assert ctl("queue", "put", "cli", "again", "--dedup-id", "a").stdout.strip() == id
    ctl("queue", "put", "cli", "later", "--delay", "1h")
    queue.nack(queue.claim(0), error="[red]\x07", retry=False)
    assert ctl("queue", "stats", "cli").stdout.split()[-4:] == ["0", "1", "0", "1"]
    table = ctl("queue", "dead", "cli").stdout
    assert id in table and "\x1b" not in table and "\x07" not in table
    assert ctl.json("queue", "dead", "cli")["dead"][0]["error"] == "[red]\x07"
    ctl("queue", "purge", "cli", exit_code=2)
    assert ctl.json("queue", "requeue", "cli", id) == {"requeued": 1}
    ctl.error("queue", "requeue", "cli", id, exit_code=3)
    queue.nack(queue.claim(0), retry=False)
    assert ctl.json("queue", "purge", "cli", "--all") == {"purged": 1}
