"""Asks the user a question while a command's event loop runs."""

import os
import sys

import click

from kvstore.system.threads import in_daemon_thread


async def confirm(question: str) -> None:
    """Unlike click.confirm, this keeps the client's connections served, and Ctrl-C working."""
    if not sys.stdin.isatty():  # a piped answer is one line, and needs no wait
        click.confirm(question, abort=True, err=True)
        return
    click.echo(f"{question} [y/N]: ", nl=False, err=True)
    answer = await in_daemon_thread(lambda: os.read(sys.stdin.fileno(), 1_024))
    if answer.strip().lower() not in (b"y", b"yes"):
        raise click.Abort
