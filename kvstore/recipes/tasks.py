"""Background tasks of the recipes."""

import asyncio
import decimal
import signal
import threading
import traceback
from collections.abc import Coroutine
from typing import Any

from kvstore.client import Lease

_running: set[asyncio.Task[Any]] = set()  # a loop holds its tasks only weakly
_TO_THREAD = asyncio.to_thread.__code__


def spawn[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task whose error matters only to those who ask for its result."""
    task = asyncio.create_task(work)
    _running.add(task)
    task.add_done_callback(_finished)
    return task


def _finished(task: asyncio.Task[Any]) -> None:
    _running.discard(task)
    if not task.cancelled():
        task.exception()


async def first(*futures: asyncio.Future[Any], timeout: float | None = None) -> None:
    """Wait until one of the futures is done, or for the timeout. Never cancels them."""
    if not any(future.done() for future in futures):
        await asyncio.wait(futures, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)


async def stop(*tasks: asyncio.Task[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def while_leased[T](lease: Lease, work: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of `work`, or cancel it and return None when the lease is lost."""
    task, lost = spawn(work), spawn(lease.wait_lost())
    try:
        await first(task, lost)
        return task.result() if task.done() else None
    finally:
        await stop(task, lost)


def detach_decimal() -> None:
    """`decimal` changes its settings in place, so a copied Context would still share them."""
    decimal.setcontext(decimal.getcontext().copy())


def has_left_a_thread(error: BaseException | None) -> bool:
    """Whether this is a cancellation or timeout that has ended a wait in `asyncio.to_thread`, but not its call."""
    cause = error.__cause__ if isinstance(error, TimeoutError) else error
    frames = traceback.walk_tb(cause.__traceback__) if isinstance(cause, asyncio.CancelledError) else ()
    return any(frame.f_code is _TO_THREAD for frame, _ in frames)


def is_ctrl_c(error: BaseException) -> bool:
    """Whether the exception may come from the terminal. One that user code raised must not stop the loop."""
    return (
        isinstance(error, KeyboardInterrupt)
        and threading.current_thread() is threading.main_thread()
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    )


def is_closing(error: BaseException, task: asyncio.Task[Any] | None) -> bool:
    """Whether Python is closing the task's coroutine. User code may also raise GeneratorExit within the task."""
    loop = asyncio._get_running_loop()
    return isinstance(error, GeneratorExit) and (loop is None or asyncio.current_task(loop) is not task)
