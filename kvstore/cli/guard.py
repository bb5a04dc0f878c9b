"""The outermost error handling of `kvctl` and `kvstore`, for failures outside a command's own handling.

Invariant: a full, closed or non-Unicode standard stream never causes a traceback, not even at interpreter exit.
"""

import contextlib
import io
import os
import sys
from typing import Any

import click

from kvstore.remote.failure import FAILED, describe_os_error


class GuardedGroup(click.Group):
    def main(self, *arguments: Any, **options: Any) -> Any:
        _prepare_streams()
        try:
            return super().main(*arguments, **options)
        except OSError as error:
            message = f"IO_ERROR: {describe_os_error(error)}"
        except ModuleNotFoundError as error:
            message = f"UNSUPPORTED: this command needs the module {error.name}, which is not available here"
        finally:
            _discard_unwritable_output()
        with contextlib.suppress(OSError):
            click.echo(f"{self.name}: {message}", err=True)
        _discard_unwritable_output()
        sys.exit(FAILED)


class _WholeWrites(io.BufferedWriter):
    """For PYTHONUNBUFFERED, under which Python ignores a short write: a full disk would cut the output silently."""

    def write(self, data: Any, /) -> int:
        written = super().write(data)
        self.flush()
        return written


def _prepare_streams() -> None:
    """Python sets a closed stream to None. Its replacement also keeps a socket from taking descriptor 0, 1 or 2."""
    # Standard input is opened for writing so that reads fail: it must not pass for an empty value.
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), mode))
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
        if sys.stdout is sys.__stdout__ and isinstance(sys.stdout.buffer, io.FileIO):
            whole = _WholeWrites(io.FileIO(sys.stdout.fileno(), "w", closefd=False))
            text = io.TextIOWrapper(whole, sys.stdout.encoding, sys.stdout.errors, write_through=True)
            for name in ("stdout", "__stdout__"):  # `queue_stream` leaves a replaced stream blocking
                setattr(sys, name, text)


def _discard_unwritable_output() -> None:
    """Commands flush what they print, so a failure here repeats one that was already reported."""
    for stream in (sys.stdout, sys.stderr):
        try:
            if not stream.closed:
                stream.flush()
        except OSError:
            with contextlib.suppress(OSError), open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), stream.fileno())
