"""Scenarios that need a process of their own: `python programs.py NAME ENDPOINT`. Run by test_environments.py."""

import sys

if sys.argv[1].startswith("gevent"):
    import gevent.monkey

    gevent.monkey.patch_all()

import asyncio
import atexit
import ctypes
import multiprocessing
import os
import selectors
import signal
import socket
import threading
import time
import traceback
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from unittest import TestCase, mock

if sys.argv[1] == "gevent_shutdown":  # registered first, so it runs last
    atexit.register(lambda: print("still running:", [not one.thread._ended for one in unclosed._opened.values()]))

from kvstore.client import BatchConflict, Client, SyncClient, Timeout

NAME, ENDPOINT = sys.argv[1:3]
raises = TestCase().assertRaisesRegex


def in_child(work, fork=os.fork):
    child = fork()
    if child == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


def write(kv, number):
    key = f"{NAME}/{number}"
    revision = kv.put(key, key)
    assert kv.get(key) == key.encode()
    return revision


def inherited_lease():
    with SyncClient(ENDPOINT, timeout=60) as kv, kv.lease(ttl=900) as lease:
        kv.put(NAME, "parent", lease=lease)
        if (child := os.fork()) == 0:
            assert lease.wait_lost()
            lease.revoke()
            sys.exit()  # leaves the block
        assert os.waitpid(child, 0)[1] == 0
        assert not lease.lost
        print(kv.get(NAME).decode())


def prefork_workers():
    with SyncClient(ENDPOINT, timeout=60) as kv:
        write(kv, 0)
        for worker in (1, 2):
            if (child := os.fork()) == 0:
                with ThreadPoolExecutor(4) as pool:
                    list(pool.map(write, [kv] * 8, range(worker * 8, worker * 8 + 8)))
                in_child(lambda: write(kv, os.getpid()))
                sys.exit()  # closes the client and runs finalizers
            assert os.waitpid(child, 0)[1] == 0
        write(kv, 1)


def async_client_after_fork():
    with asyncio.Runner() as runner:
        kv = runner.run(Client(ENDPOINT, timeout=60).open())
        runner.run(kv.put(NAME, "parent"))

        def use():
            for run in (runner.run, asyncio.run):
                with raises(RuntimeError, "before the fork"):
                    run(kv.put(NAME, "child"))
            runner.run(kv.close())

        in_child(use)
        in_child(use, ctypes.PyDLL(None).fork)  # without Python's fork hooks
        assert runner.run(kv.get(NAME)) == b"parent"
        assert all(link.dials.error is None for link in kv._dispatcher.nodes)
        runner.run(kv.close())


def fork_during_async_call():
    selector = selectors.DefaultSelector()
    loop = asyncio.SelectorEventLoop(selector)
    kv = loop.run_until_complete(Client(ENDPOINT, timeout=60).open())
    loop.run_until_complete(kv.put(NAME, "0"))

    def finish():
        with raises(Timeout, "unknown.*fork"):
            loop.run_until_complete(call)
        loop.run_until_complete(asyncio.sleep(0.05))

    for iterations in (1, 2):  # queued, then sent
        call = loop.create_task(kv.put(NAME, "1"))
        with mock.patch.object(selector, "select", return_value=[]):  # an early answer must not end the call
            for _ in range(iterations):
                loop.call_soon(loop.stop)
                loop.run_forever()
        assert not call.done()
        in_child(finish)
        loop.run_until_complete(call)
    assert loop.run_until_complete(kv.get_record(NAME)).version == 3
    assert all(link.dials.error is None for link in kv._dispatcher.nodes)
    loop.run_until_complete(kv.close())
    loop.close()


def fork_between_batched_calls():
    """Calls of one loop iteration share a process check. A child must not send them in its parent's session."""

    async def fork_and_put():
        if child := ctypes.PyDLL(None).fork():  # without Python's fork hooks
            assert os.waitpid(child, 0)[1] == 0  # noqa: ASYNC222
            return
        try:
            await kv.put(NAME, "child")
        except (RuntimeError, Timeout) as error:
            os._exit(0 if "fork" in str(error) else 1)
        finally:
            os._exit(1)

    async def main():
        async with kv:
            await kv.put(NAME, "parent")
            await asyncio.gather(kv.put(NAME, "parent"), kv.put(NAME, "parent"), fork_and_put())
            assert (await kv.get_record(NAME)).version == 3

    kv = Client(ENDPOINT, timeout=60)
    asyncio.run(main())


def fork_during_sync_call():
    def fork(*_):
        if child := os.fork():
            os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))

    with socket.create_server(("127.0.0.1", 0)) as silent:
        kv = SyncClient(f"127.0.0.1:{silent.getsockname()[1]}", timeout=60)
        main = threading.get_ident()

        def interrupt():
            while not kv._client._dispatcher.waiting:
                time.sleep(0.01)
            signal.pthread_kill(main, signal.SIGUSR1)

        signal.signal(signal.SIGUSR1, fork)
        threading.Thread(target=interrupt).start()
        with raises(Timeout, "forked during the call"):
            kv.put("a", "1")


def fork_with_a_blocking_stream():
    def fork_then_receive(deadline):
        del stream._message
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0
        return stream._message(deadline)

    with SyncClient(ENDPOINT, timeout=60) as kv:
        while not (channels := kv._open().submitter.channels._open):
            kv.get(NAME)
        stream, parent = channels["n1"].stream, os.getpid()
        in_child(lambda: (kv.incr(NAME), kv.close()))
        stream._message = fork_then_receive
        try:
            assert (kv.incr(NAME), os.getpid()) == (2, parent)
        except Timeout:
            os._exit(os.getpid() == parent)
        assert kv.incr(NAME) == 3
        assert stream._message is not fork_then_receive


def conflict(kv):
    kv.batch().get("a").cas(f"{NAME}/0", "x", absent=True).commit()


def process_pools():
    with SyncClient(ENDPOINT, timeout=60) as kv:
        for method in ("fork", "spawn"):
            with ProcessPoolExecutor(2, multiprocessing.get_context(method)) as pool:
                assert len(set(pool.map(write, [kv] * 6, range(6)))) == 6
                error = pool.submit(conflict, kv).exception()
                assert (type(error), error.index, error.detail.value) == (BatchConflict, 1, f"{NAME}/0".encode())


def gevent_clients():
    assert "encodings.idna" in sys.modules  # resolver threads must not import it concurrently
    import gevent

    with SyncClient(ENDPOINT, timeout=60) as one, SyncClient(ENDPOINT, timeout=60) as two:
        jobs = [gevent.spawn(write, kv, number) for number, kv in enumerate([one, two] * 50)]
        assert len({job.get() for job in jobs}) == 100
        for number in range(10):
            write(one, number)
        assert one._open().submitter.channels._dialer is None
        in_child(lambda: write(one, 100))
        with two.watch(f"{NAME}/101") as watch:
            writer = gevent.spawn(write, one, 101)
            assert next(watch).mod_revision == writer.get()
            gevent.spawn(watch.close)
            assert list(watch) == []
        asyncio.run(asyncio.sleep(0))
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        SyncClient(f"127.0.0.1:{silent.getsockname()[1]}", timeout=600) as kv,
    ):
        assert gevent.with_timeout(0.05, kv.get, "a", timeout_value="yielded") == "yielded"
    before = len(os.listdir("/dev/fd"))
    for number in range(20):
        with SyncClient(ENDPOINT, timeout=60) as kv:
            write(kv, number)
    assert len(os.listdir("/dev/fd")) < before + 20


def watch_with_signals_and_forks():
    def child():
        with raises(RuntimeError, "fork"):
            watch.next()
        watch.close()
        with kv.watch(NAME, resume=watch.token) as own:
            assert next(own).value == b"1"

    with SyncClient(ENDPOINT, timeout=60) as kv, kv.watch(NAME) as watch:
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        with raises(KeyboardInterrupt, ""):
            signal.setitimer(signal.ITIMER_REAL, 0.02)
            next(watch)
        kv.put(NAME, "1")
        in_child(child)
        assert next(watch).value == b"1"
        signal.signal(signal.SIGALRM, lambda *_: watch.close())
        signal.setitimer(signal.ITIMER_REAL, 0.02)
        assert list(watch) == []


def patched_after_fork():
    """As in gunicorn with --preload and gevent workers."""

    def worker():
        import gevent.monkey

        gevent.monkey.patch_all(ssl=False)
        jobs = [gevent.spawn(write, kv, number) for number in range(5)]
        assert len({job.get() for job in jobs}) == 5

    with SyncClient(ENDPOINT, timeout=60) as kv:
        write(kv, 0)
        in_child(worker)


class LastUser:
    def __init__(self, kv):
        self.kv, self.write = kv, os.write

    def __del__(self):
        try:
            self.kv.get("a")
        except RuntimeError as error:
            self.write(1, str(error).encode())
        self.kv.close()


def shutdown():
    global last_user
    atexit.register(lambda: print("atexit", write(last_user.kv, 0) > 0, flush=True))
    last_user = LastUser(SyncClient(ENDPOINT, timeout=60))


def gevent_shutdown():
    global unclosed
    unclosed = SyncClient(ENDPOINT, timeout=60)
    atexit.register(write, unclosed, 0)


def hanging_lookup():
    resolve = socket.getaddrinfo
    asked = threading.Event()

    def hang(host, *arguments):
        if host == "localhost":
            asked.wait()
            return resolve(host, *arguments)
        asked.set()
        return threading.Event().wait()

    async def main():
        async with Client(["node.invalid:1", ENDPOINT], timeout=60) as kv:
            await kv.put(NAME, "1")

    socket.getaddrinfo = hang
    asyncio.run(main())


if __name__ == "__main__":
    globals()[NAME]()
