"""Runs blocking calls beside a command's event loop."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future


async def in_daemon_thread[T](call: Callable[[], T]) -> T:
    """Runs a call that may wait on a pipe indefinitely, without blocking the loop, Ctrl-C or the process's exit."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name="file", daemon=True).start()
    return await asyncio.wrap_future(result)
