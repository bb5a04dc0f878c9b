"""Runs a command's blocking calls beside its event loop."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

import click

T = TypeVar("T")


async def in_daemon_thread(call: Callable[[], T]) -> T:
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


async def confirm(question: str) -> None:
    """Unlike click.confirm, this keeps the client's connections served, and Ctrl-C working."""
    if not sys.stdin.isatty():  # a piped answer is one line, and needs no wait
        click.confirm(question, abort=True, err=True)
        return
    click.echo(f"{question} [y/N]: ", nl=False, err=True)
    answer = await in_daemon_thread(lambda: os.read(sys.stdin.fileno(), 1_024))
    if answer.strip().lower() not in (b"y", b"yes"):
        raise click.Abort
