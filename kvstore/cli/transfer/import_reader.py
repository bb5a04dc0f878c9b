"""Reads the input of an import in chunks, each of which becomes one frame.

Invariant: runs, schedules and messages pass only into a restored copy or with `allow_work`: the source has them too.
"""

import io
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property

from kvstore.base.limits import KEY_BYTES_MAX, KIB, LONG_KEY_BYTES_MAX
from kvstore.cli.records import BadLine
from kvstore.cli.render import note
from kvstore.cli.text_input import TextInput, UnreadableInput
from kvstore.cli.transfer.completeness import IncompleteInput
from kvstore.cli.transfer.import_formats import ImportOptions, RecordParser
from kvstore.queues.partition import MESSAGE_KEY
from kvstore.remote.failure import CommandFailed
from kvstore.runs.keys import WORK_KEY

CHUNK_LINES = 1_000  # a frame that a node takes in a few milliseconds
CHUNK_BYTES = 512 * KIB  # of keys and values: large values make small frames


@dataclass
class Chunk:
    """Consecutive records. Storing them completes the lines `first` to `last`; `end` is the position in the file."""

    first: int
    last: int = 0
    end: int = 0
    pairs: list[tuple[bytes, bytes]] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)  # of each pair
    ttls_ms: dict[int, int] = field(default_factory=dict)  # by index, for the pairs that expire

    @cached_property
    def keys(self) -> frozenset[bytes]:
        return frozenset(key for key, _ in self.pairs)


@dataclass(slots=True)
class Reader:
    """Groups records into chunks. A bad record raises CommandFailed, or with `skip_bad` is reported and counted."""

    source: io.BufferedIOBase
    name: str
    from_line: int
    skip_bad: bool
    options: ImportOptions = field(default_factory=ImportOptions)
    bad: int = 0
    key_bytes_max: int = KEY_BYTES_MAX
    is_quiet: bool = False  # for a pass that only checks the input
    text: TextInput = field(init=False)
    _lock: threading.Lock = field(default_factory=threading.Lock)  # both the reading thread and the loop reject records

    def __post_init__(self) -> None:
        self.text = TextInput(self.source, self.options.encoding)

    def chunks(self) -> Iterator[Chunk]:
        text = self.text
        chunk, size = Chunk(first=self.from_line), 0
        failed = None
        try:
            for line, content, ordinal, ttl_ms in RecordParser(text, self.options, self._warn).records():
                if line < self.from_line:
                    continue
                if not isinstance(content, BadLine) and not 0 < len(content[0]) <= self.key_bytes_max:
                    content = self._bad_key(len(content[0]))
                if isinstance(content, BadLine):
                    self.reject(line, f"record {ordinal}: {content}" if ordinal else str(content))
                    continue
                if not self.options.allow_work and (WORK_KEY.match(content[0]) or MESSAGE_KEY.search(content[0])):
                    raise self._repeats_work(line)
                if ttl_ms:
                    chunk.ttls_ms[len(chunk.pairs)] = ttl_ms
                chunk.pairs.append(content)
                chunk.lines.append(line)
                chunk.last = line - 1 if ordinal else line  # in a document, more records may follow on the same line
                size += len(content[0]) + len(content[1])
                if len(chunk.pairs) >= CHUNK_LINES or size >= CHUNK_BYTES:
                    chunk.end = text.position
                    yield chunk
                    chunk, size = Chunk(first=chunk.last + 1), 0
            if self.from_line > text.line + 1:
                raise UnreadableInput(text.line, f"the input ends before --from-line {self.from_line}")
        except IncompleteInput as error:
            message = f"{self.name}:{error.line}: {error}"
            raise CommandFailed("INCOMPLETE", message, hint=error.hint, fields={"line": error.line}) from None
        except UnreadableInput as error:
            failed = CommandFailed("BAD_INPUT", f"{self.name}:{error.line}: {error}", fields={"line": error.line})
        except CommandFailed as rejected:
            failed = rejected
        if chunk.pairs:
            chunk.end = text.position
            yield chunk
        if failed:
            raise failed

    def _bad_key(self, size: int) -> BadLine:
        advice = ", unless the keyspace was created with --long-keys" if 0 < size <= LONG_KEY_BYTES_MAX else ""
        return BadLine(f"the key has {size} bytes; it must have 1 to {self.key_bytes_max}{advice}")

    def _repeats_work(self, line: int) -> CommandFailed:
        cause = "the key belongs to a workflow run, schedule or message, whose effects a worker would repeat here"
        hint = "for a copy, first run kvctl keyspaces declare-copy NAME; to move the work here, use --allow-work"
        return CommandFailed("BAD_INPUT", f"{self.name}:{line}: {cause}", hint=hint, fields={"line": line})

    def reject(self, line: int, cause: str, code: str = "BAD_INPUT") -> None:
        if not self.skip_bad:
            hint = "correct the line, or use --skip-bad"
            raise CommandFailed(code, f"{self.name}:{line}: {cause}", hint=hint, fields={"line": line})
        with self._lock:
            self.bad += 1
        self._note(line, f"skipped: {cause}")

    def _warn(self, line: int, message: str) -> None:
        self._note(line, f"warning: {message}")

    def _note(self, line: int, message: str) -> None:
        if not self.is_quiet:
            note(f"{self.name}:{line}: {message}")
