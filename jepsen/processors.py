"""A process pool for simulations, whose workers exit with their parent."""

import contextlib
import multiprocessing
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor


def processors() -> int:
    """Return the number of CPUs available to this process."""
    return len(os.sched_getaffinity(0))


@contextlib.contextmanager
def pool(jobs: int) -> Iterator[ProcessPoolExecutor]:
    """Create a pool of spawned workers, which do not inherit the patches applied in this process.

    Invariant: leaving by an exception, such as Ctrl-C, does not wait for work in progress. The workers ignore the
    terminal's interrupt, because one that is interrupted while using their queues can block the others indefinitely.
    Invariant: if this process is killed, the workers exit on their own.
    """
    context = multiprocessing.get_context("spawn")
    before = set(multiprocessing.active_children())
    with ProcessPoolExecutor(jobs, mp_context=context, initializer=_begin) as executor:
        try:
            yield executor
        except BaseException:
            for process in set(multiprocessing.active_children()) - before:
                process.terminate()
            raise


def _begin() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_end_with_parent, daemon=True).start()


def _end_with_parent() -> None:
    """Exit with the parent. A worker holds both ends of the work queue, so it would never see EOF."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)
