"""The writer thread commits in order and in batches, notifies the event loop once per batch, and never stalls it for
long.
"""

import asyncio
import threading
import time
from collections.abc import Sequence
from unittest import mock

from kvstore.storage.pace import SLICE_SECONDS_MIN, GilPacer
from kvstore.storage.writer import WriterThread


def fail(error: BaseException) -> None:
    raise AssertionError(error)


class Commits:
    """A commit function that blocks until the test opens the gate."""

    def __init__(self) -> None:
        self.batches: list[list[int]] = []
        self.begun = threading.Event()
        self.gate = threading.Semaphore(0)

    def __call__(self, jobs: Sequence[int]) -> None:
        self.begun.set()
        self.gate.acquire()
        self.batches.append(list(jobs))


def writer_of(commits: Commits, **options: object) -> WriterThread[int]:
    loop = asyncio.get_running_loop()
    return WriterThread("test", loop=loop, commit=commits, on_fatal=fail, **options)  # type: ignore[arg-type]


async def test_writes_that_arrive_during_a_commit_form_the_next_batch() -> None:
    commits, reported = Commits(), list[int]()
    reported_commits: list[int] = []
    writer = writer_of(commits, on_commit=lambda seconds, jobs: reported_commits.append(jobs))
    writer.submit(0, lambda: reported.append(0))
    await asyncio.to_thread(commits.begun.wait)
    for number in range(1, 100):
        writer.submit(number, lambda number=number: reported.append(number))  # type: ignore[misc]
    assert reported == []
    commits.gate.release()
    commits.gate.release()
    finished = asyncio.Event()
    commits.gate.release()
    writer.submit(100, finished.set)
    await finished.wait()
    assert commits.batches[0] == [0]
    assert [number for batch in commits.batches for number in batch] == list(range(101))
    assert len(commits.batches) <= 3
    assert reported == list(range(100))
    assert reported_commits == [len(batch) for batch in commits.batches]
    writer.close()


async def test_close_waits_for_what_is_queued_and_runs_errands() -> None:
    """The writer may need the loop's thread to grow the map while that thread waits in close."""
    done: list[int] = []
    asked: list[str] = []

    def commit(jobs: Sequence[int]) -> None:
        writer.on_loop(lambda: asked.append(threading.current_thread().name))
        done.extend(jobs)

    writer: WriterThread[int] = WriterThread("test", loop=asyncio.get_running_loop(), commit=commit, on_fatal=fail)
    for number in range(10):
        writer.submit(number, lambda: done.append(-1))
    writer.close()
    writer.close()
    await asyncio.sleep(0)
    assert done == list(range(10))
    assert set(asked) == {threading.current_thread().name}


async def test_idle_work_gives_way_to_jobs() -> None:
    commits, left = Commits(), [1_000_000_000]

    def idle() -> bool:
        left[0] -= 1
        time.sleep(0.0001)
        return left[0] > 0

    writer = writer_of(commits, idle=idle)
    finished = asyncio.Event()
    commits.gate.release()
    writer.submit(1, finished.set)
    await asyncio.wait_for(finished.wait(), 5)
    writer.close()


async def turns_beside_a_paced_work(seconds: float, *, turn_seconds: float) -> int:
    """Count the loop's iterations, each busy for `turn_seconds`, while a paced thread does `seconds` of work."""
    pacer = GilPacer(asyncio.get_running_loop())
    finished = threading.Event()

    def work() -> None:
        pacer.start()
        worked = 0.0
        while worked < seconds:
            _be_busy(0.0001)
            worked += 0.0001
            pacer.checkpoint()
        pacer.stop()
        finished.set()

    thread = threading.Thread(target=work)
    thread.start()
    turns = 0
    while not finished.is_set():
        _be_busy(turn_seconds)
        await asyncio.sleep(0)
        turns += 1
    thread.join()
    return turns


def _be_busy(seconds: float) -> None:
    begun = time.perf_counter()
    while time.perf_counter() < begun + seconds:
        pass


async def test_a_paced_work_leaves_the_loop_its_time() -> None:
    assert await turns_beside_a_paced_work(0.1, turn_seconds=0) > 0.1 / SLICE_SECONDS_MIN


async def test_a_paced_work_gets_its_share_beside_long_turns() -> None:
    """Fixed-length slices would get a small share of the time under high load, and flushes would fall behind."""
    turns = await turns_beside_a_paced_work(0.2, turn_seconds=0.005)
    assert turns < 0.5 * 0.2 / SLICE_SECONDS_MIN


async def test_a_slice_that_is_held_up_does_not_hold_the_loop() -> None:
    pacer = GilPacer(asyncio.get_running_loop())
    go_on = threading.Event()

    def work() -> None:
        pacer.start()
        go_on.wait()  # a slow disk
        pacer.checkpoint()
        pacer.stop()

    thread = threading.Thread(target=work)
    thread.start()
    with mock.patch.object(pacer, "_grant", wraps=pacer._grant) as grant:
        try:
            for _ in range(20):
                await asyncio.sleep(0.001)
            assert thread.is_alive(), "the loop must keep running while the slice is blocked"
            assert grant.call_count <= 1, "the loop waits once per slice, not once per iteration"
        finally:
            go_on.set()
            await asyncio.to_thread(thread.join)


async def test_a_released_pacer_does_not_block_its_thread() -> None:
    pacer = GilPacer(asyncio.get_running_loop())
    waiting = threading.Event()

    def work() -> None:
        waiting.set()
        pacer.start()
        for _ in range(1_000):
            pacer.checkpoint()
            time.sleep(0.00001)
        pacer.stop()

    thread = threading.Thread(target=work)
    thread.start()
    waiting.wait()
    pacer.release()
    thread.join(10)  # the loop does not run meanwhile
    assert not thread.is_alive()
