"""`kvctl import`: its options, and the choice between records, an etcd snapshot and a live etcd.

Invariant: a regular file is read to its end before anything is written, so a fault in it leaves the keyspace unchanged.
"""

import contextlib
import io
import os
import stat
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, cast

import click

from kvstore.base import documents
from kvstore.base.limits import KEY_BYTES_MAX, KIB, LONG_KEY_BYTES_MAX
from kvstore.base.text import counted
from kvstore.cli.progress import ProgressLine
from kvstore.cli.render import print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.cli.transfer.bulk import Import
from kvstore.cli.transfer.csv_input import QUOTINGS
from kvstore.cli.transfer.etcd_options import EtcdOptions, etcd_options
from kvstore.cli.transfer.import_formats import FORMATS, ImportOptions
from kvstore.cli.transfer.import_reader import Reader
from kvstore.cli.transfer.other_fields import PAIR_FIELDS
from kvstore.remote.failure import CommandFailed
from kvstore.system.threads import in_daemon_thread


@contextlib.asynccontextmanager
async def _opened(file: str) -> AsyncIterator[io.BufferedReader]:
    """FILE, or standard input for `-`. Raises CommandFailed.

    The buffer is never closed: the reading thread may still hold its lock. Standard input is detached because Python
    would close it at exit, and abort.
    """
    if file == "-":
        yield cast("io.TextIOWrapper[io.BufferedReader]", sys.stdin).detach()
        return
    try:
        raw = await in_daemon_thread(lambda: io.FileIO(file))
    except OSError as error:
        raise CommandFailed("BAD_INPUT", f"{file}: {error.strerror}") from None
    with raw:
        yield io.BufferedReader(raw, 1024 * KIB)


async def _follow_settings(target: Target, reader: Reader) -> None:
    """If the keyspace's settings are unknown, the nodes decide which keys are too long, and it counts as live."""
    reader.key_bytes_max = LONG_KEY_BYTES_MAX
    with contextlib.suppress(CommandFailed):
        async with target.rest() as rest:
            rows = await rest.get("/v1/keyspaces", list[documents.Keyspace])
        for row in rows:
            if row["name"] == target.keyspace and not row["long_keys"]:
                reader.key_bytes_max = KEY_BYTES_MAX
            if row["name"] == target.keyspace and row.get("restored_copy"):
                reader.options = replace(reader.options, allow_work=True)


def _encoding(_context: click.Context, _parameter: click.Parameter, name: str | None) -> str | None:
    try:
        "a".encode(name or "utf-8")
    except LookupError, ValueError:
        raise click.BadParameter(f"{name!r} is not a text encoding; examples are cp1252 and shift_jis") from None
    return name


def _delimiter(_context: click.Context, _parameter: click.Parameter, text: str | None) -> str | None:
    if text in ("tab", "\\t"):
        return "\t"
    if text is not None and (len(text) != 1 or text in '"\r\n'):
        raise click.BadParameter("give 'tab', or one character other than a quote or a line break")
    return text


def _ignorable(_context: click.Context, _parameter: click.Parameter, names: tuple[str, ...]) -> tuple[str, ...]:
    if any(name.strip().lower() in PAIR_FIELDS for name in names):
        raise click.BadParameter("a record needs its key and its value")
    return names


@click.command(
    "import",
    epilog='A record is {"key": "a", "value": "1"}, with key_base64 / value_base64 for binary data '
    "and ttl_ms for a key that expires. CSV columns have the same names.\n\n"
    "\b\nExamples:\n  kvctl import users.ndjson.gz\n  kvctl import users.csv --encoding cp1252\n"
    "  etcdctl get '' --prefix -w json | kvctl import -\n  consul kv export | kvctl import -\n"
    "  kvctl import snapshot.db --keyspace etcd\n"
    "  kvctl import --from-etcd http://10.0.0.5:2379 --keyspace etcd\n"
    "  kvctl import users.ndjson --from-line 120001     resume an interrupted import",
)
@click.argument("file", required=False)
@click.option("--from-line", type=click.IntRange(min=1), default=1, metavar="N", help="Start at line N. [1]")
@click.option("--skip-bad", is_flag=True, help="Report and skip bad records; exit with 1 if there were any.")
@click.option("--format", type=click.Choice(FORMATS), default="auto", help="The format of the records. [auto]")
@click.option("--encoding", metavar="NAME", callback=_encoding, help="The text encoding. [UTF-8, UTF-16 or UTF-32]")
@click.option("--delimiter", metavar="CHAR", callback=_delimiter, help="The CSV separator. [detected]")
@click.option("--quoting", type=click.Choice(QUOTINGS), help="Whether quotes enclose CSV cells, or are their text.")
@click.option("--no-header", is_flag=True, help="FILE is CSV with two columns, key and value, and no header row.")
@click.option(
    "--ignore-field",
    multiple=True,
    metavar="NAME",
    callback=_ignorable,
    help="Drop this field or column, such as lease, although it changes a record's meaning. Repeatable.",
)
@click.option("--allow-partial", is_flag=True, help="Accept a filtered export, a dump with a limit, or an empty input.")
@click.option("--allow-empty-values", is_flag=True, help="Accept an etcd dump without values, and store them empty.")
@click.option(
    "--allow-work", is_flag=True, help="Accept workflow runs, schedules and messages, for workers to execute."
)
@etcd_options
@kvctl_command
async def import_command(
    target: Target,
    file: str | None,
    from_line: int,
    skip_bad: bool,
    prefix: bytes | None,
    resume: bool,
    allow_stale: bool,
    **flags: Any,
) -> None:
    """Import keys from a file, an etcd snapshot or a live etcd.

    FILE is JSON Lines, JSON, CSV, or a dump from etcd or Consul, and may be compressed; - is standard input.
    If a key is repeated, its last record wins. The import fails if its source is incomplete, or if a record has a
    field whose meaning would be lost.

    FILE may also be an etcd snapshot, or a stopped member's member/snap/db. Like --from-etcd, it keeps revisions and
    leases, but not users and roles. Both fill an empty etcd keyspace, "etcd" by default, and can create it.
    """
    from kvstore.cli.transfer.etcd_file import is_database, open_file
    from kvstore.cli.transfer.etcd_import import import_etcd, import_snapshot

    etcd = EtcdOptions.take(flags)
    options = ImportOptions(**flags)
    if etcd is not None:
        if file is not None or from_line != 1 or skip_bad or options != ImportOptions():
            raise click.UsageError("--from-etcd cannot be combined with FILE or the options for files")
        await import_etcd(target, etcd, prefix or b"", resume=resume, allow_stale=allow_stale)
        return
    if file is None:
        raise click.UsageError("Missing argument 'FILE', or --from-etcd")
    if (options.delimiter or options.no_header or options.quoting) and options.format not in ("auto", "csv"):
        raise click.UsageError("--delimiter, --quoting and --no-header only apply to CSV")
    async with _opened(file) as source:
        start = source.tell() if _size_of(source) is not None else 0  # standard input may have been read in part
        reader = Reader(source, "stdin" if file == "-" else file, from_line, skip_bad, options)
        if await in_daemon_thread(lambda: is_database(reader.text, source)):
            if from_line != 1 or options not in (ImportOptions(), ImportOptions(format="etcd")):
                raise click.UsageError(f"{reader.name} is an etcd snapshot; the options for text files do not apply")
            opening = open_file(
                reader.name, reader.text, source, prefix or b"", skip_bad=skip_bad, allow_stale=allow_stale
            )
            await import_snapshot(target, opening, prefix or b"", resume=resume)
        elif prefix is not None or resume or allow_stale:
            option = "--resume" if resume else "--allow-stale" if allow_stale else "--prefix"
            raise click.UsageError(f"{option} needs --from-etcd or an etcd snapshot")
        else:
            await _import_records(target, reader, start)


def _size_of(source: io.BufferedIOBase) -> int | None:
    """None unless it is a regular file, which can be read twice."""
    try:
        status = os.fstat(source.fileno())
    except OSError:
        return None
    return status.st_size if stat.S_ISREG(status.st_mode) else None


async def _checked(reader: Reader, start: int, total_bytes: int) -> Reader:
    """Read a regular file to its end, and return a reader that starts again. Raises CommandFailed."""
    source = reader.source
    source.seek(start)
    chunks = replace(reader, is_quiet=True).chunks()
    try:
        with ProgressLine("checking", total_bytes=total_bytes or None) as progress:
            while (chunk := await in_daemon_thread(lambda: next(chunks, None))) is not None:
                progress.advance(keys=len(chunk.pairs), position=chunk.end)
    except CommandFailed as failed:
        failed.message += "; nothing was imported"
        failed.fields |= {"imported": 0, "next_line": reader.from_line}
        raise
    source.seek(start)
    return replace(reader)


async def _import_records(target: Target, reader: Reader, start: int) -> None:
    begun, total_bytes = time.monotonic(), _size_of(reader.source)
    await _follow_settings(target, reader)
    if total_bytes is not None:
        reader = await _checked(reader, start, total_bytes)
    async with target.client() as client:
        with ProgressLine("importing", total_bytes=total_bytes or None) as progress:
            run = Import(client, progress, from_line=reader.from_line)
            await run.run(reader)
    seconds = time.monotonic() - begun
    if target.json:
        print_json({"imported": run.keys, "bad_lines": reader.bad, "seconds": round(seconds, 3)})
    else:
        click.echo(
            f"imported {counted(run.keys, 'key')} in {seconds:.1f} s ({run.keys / max(seconds, 1e-9):,.0f} a second)"
        )
    if reader.bad:
        raise CommandFailed("BAD_INPUT", f"{reader.bad:,} bad lines were skipped", fields={"bad_lines": reader.bad})
