"""`kvctl export`.

Invariant: an export is one moment or fails, unless it has --no-consistent. Only a whole one ends with its count.
Invariant: the event loop never waits for the output, so the snapshot is renewed however slowly a pipe is read.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import TYPE_CHECKING

import click
import msgspec

from kvstore.base.errors import Compacted, KVError
from kvstore.base.limits import KIB
from kvstore.base.text import counted
from kvstore.cli.keys.data import TIME_HELP, at_option, check_range, consistent_option, range_options
from kvstore.cli.progress import ProgressLine
from kvstore.cli.records import EXPORT_FAILED, encode_line, readable
from kvstore.cli.render import note, print_json, without_controls
from kvstore.cli.target import Target, kvctl_command
from kvstore.cli.transfer.completeness import COUNT, NO_KEYS, START
from kvstore.cli.transfer.output_file import is_stdout, open_in_place, writing
from kvstore.operations import Item
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.system.threads import in_daemon_thread

if TYPE_CHECKING:
    from kvstore.client import Client

WRITE_BYTES = 256 * KIB  # handed to the writing thread at a time


@click.command(
    "export",
    epilog="Records are written in key order, in the format that kvctl import reads. "
    "The export is one moment, or fails. The first record has the field export_start, and the last has export_count. "
    f"A leased key gets the time that its lease has left as a TTL. {TIME_HELP}\n\n"
    "\b\nExamples:\n  kvctl export all.ndjson\n  kvctl export --prefix user/ users.ndjson.gz",
)
@click.argument("file", metavar="FILE")
@range_options
@at_option
@consistent_option
@kvctl_command
async def export_command(
    target: Target,
    file: str,
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    at: datetime | None,
    consistent: bool,
) -> None:
    """Export a keyspace or a range to a file.

    FILE is written as JSON Lines, compressed if its name ends in .gz, .bz2 or .xz; - is standard output.
    """
    begun = time.monotonic()
    check_range(prefix=prefix, start=start, end=end)
    if at is None and not consistent:
        raise click.UsageError("--no-consistent only applies with --at")
    code = "BAD_INPUT"  # until the file is open
    try:
        with writing(file, await in_daemon_thread(lambda: open_in_place(file))) as write:
            code = "IO_ERROR"
            with _marking_failure(file, write):
                async with (
                    target.client() as client,
                    contextlib.aclosing(_timed_items(client, prefix, start, end, at, consistent)) as items,
                ):
                    keys = await _export(items, _for_terminal(write) if _is_terminal(file) else write)
    except OSError as error:
        if isinstance(error, BrokenPipeError) and is_stdout(file):
            raise
        raise CommandFailed(code, f"{'stdout' if file == '-' else file}: {error.strerror}") from None
    seconds = time.monotonic() - begun
    if target.json and not is_stdout(file):
        print_json({"exported": keys, "file": file, "seconds": round(seconds, 3)})
        return
    note(f"exported {counted(keys, 'key')} in {seconds:.1f} s")


def _is_terminal(file: str) -> bool:
    return is_stdout(file) and sys.stdout.isatty()


def _for_terminal(write: Callable[[bytes], object]) -> Callable[[bytes], object]:
    return lambda line: write(without_controls(line))


@contextlib.contextmanager
def _marking_failure(file: str, write: Callable[[bytes], object]) -> Iterator[None]:
    """A pipe hides the exit code, and its reader would take what it got, even nothing, for a whole export."""
    try:
        yield
    except BaseException:
        with contextlib.suppress(OSError):
            if not _is_terminal(file):
                write(f"{EXPORT_FAILED}\n".encode())
        raise


async def _timed_items(
    client: Client, prefix: bytes | None, start: bytes | None, end: bytes | None, at: datetime | None, consistent: bool
) -> AsyncGenerator[tuple[Item, int]]:
    """Each key of the range with its remaining milliseconds, or 0."""
    from kvstore.client.keys import range_of

    start, end = range_of(prefix, start, end)
    if end and start == end:
        return
    if at is not None:
        async for past in client.scan_at(at, start=start, end=end, consistent=consistent):
            yield past, round(1_000 * (past.ttl or 0))
        return
    async with client.snapshot(start=start or None, end=end or None) as view:
        async for item, seconds in view.scan_ttls():
            yield item, round(1_000 * (seconds or 0))


async def _export(items: AsyncIterator[tuple[Item, int]], write: Callable[[bytes], object]) -> int:
    """Each line waits for the next key, because the last line gets the count."""
    loop, keys, shown = asyncio.get_running_loop(), 0, 0
    ready, line, last = bytearray(), b"", b""
    with ProgressLine("exporting", total_bytes=None) as progress, ThreadPoolExecutor(1) as writer:
        try:
            async for item, ttl_ms in items:
                ready += line
                line, last = encode_line(item.key, item.value, ttl_ms), item.key
                keys += 1
                if keys == 1:
                    line = _with_field(line, START, True)
                if len(ready) >= WRITE_BYTES:
                    await loop.run_in_executor(writer, write, bytes(ready))
                    progress.advance(keys=keys - shown, position=0)
                    ready, shown = bytearray(), keys
        except KVError as error:
            failed = failure.from_error(error, reading=True)
            failed.message += f" (after {keys:,} keys, the last is {readable(last)})" if keys else ""
            if type(error) is Compacted and keys:
                failed.hint = "export again, to a file or a faster reader, or raise the keyspace's --history-size"
            raise failed from None
        ready += _with_field(line, COUNT, keys) if keys else msgspec.json.encode(NO_KEYS) + b"\n"
        await loop.run_in_executor(writer, write, bytes(ready))
        progress.advance(keys=keys - shown, position=0)
    return keys


def _with_field(line: bytes, name: str, value: object) -> bytes:
    return msgspec.json.encode(msgspec.json.decode(line) | {name: value}) + b"\n"
