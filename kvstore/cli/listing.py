"""The `--limit` of commands that list, and their output in parts.

Invariant: only a terminal gets a default limit. A pipe or file gets everything, unless `--limit` is given.
Invariant: JSON is closed only after the last entry, so the output of a listing that has failed cannot be parsed.
"""

import sys
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

import click

from kvstore.base.errors import KVError
from kvstore.base.limits import MIB
from kvstore.cli.render import print_json, to_json
from kvstore.remote import failure

LIMIT_MAX = 1_000_000  # a terminal's JSON is held in memory
PART_ENTRIES = 1_000
PART_BYTES = 8 * MIB


def default_limit(on_terminal: int) -> int | None:
    return on_terminal if sys.stdout.isatty() else None


def limit_option(what: str, on_terminal: int, most: int | None = LIMIT_MAX) -> Callable[[Any], Any]:
    """The command gets None for no limit."""
    return click.option(
        "--limit",
        type=click.IntRange(1, most),
        metavar="N",
        callback=lambda _context, _option, given: given or default_limit(on_terminal),
        help=f"Maximum number of {what}. [default: {on_terminal} on a terminal, otherwise all]",
    )


class Listing[T]:
    """Reads up to `limit` entries. `more` and `last` are valid once `parts` has ended."""

    def __init__(
        self, read: Callable[[int | None], AsyncIterator[T]], limit: int | None, size: Callable[[T], int] = lambda _: 0
    ) -> None:
        """`read` takes the number of entries to fetch, and `size` gives the bytes of an entry's value."""
        self.more = False
        self.last: T | None = None
        self._read = read
        self._limit = limit
        self._size = size

    async def parts(self) -> AsyncIterator[tuple[list[T], bool]]:
        """Each part, and whether it continues an earlier one. Only an empty listing has an empty part."""
        part: list[T] = []
        count = size = 0
        try:
            async for entry in self._read(self._limit and self._limit + 1):
                if count == self._limit:
                    self.more = True
                    continue
                if len(part) == PART_ENTRIES or size > PART_BYTES:
                    yield part, count > len(part)
                    part, size = [], 0
                part.append(entry)
                self.last, count, size = entry, count + 1, size + self._size(entry)
        except KVError as error:
            raise failure.from_error(error, reading=True) from None
        yield part, count > len(part)

    async def print_json(
        self, name: str, fields: Callable[[T], Any], others: Mapping[str, object] | None = None
    ) -> None:
        """Print `{name: [...], **others, "more": ...}`, without the entries whose `fields` are None.

        `others` is read at the end, so `fields` may add to it.
        """
        if sys.stdout.isatty():
            entries = [one async for part, _ in self.parts() for one in map(fields, part) if one is not None]
            print_json({name: entries, **(others or {}), "more": self.more})
            return
        opening, separator = b"{%b:[" % to_json(name), b""
        async for part, _ in self.parts():
            if encoded := [to_json(one) for one in map(fields, part) if one is not None]:
                click.echo(opening + separator + b",".join(encoded), nl=False)
                opening, separator = b"", b","
        click.echo(opening + b"]," + to_json({**(others or {}), "more": self.more}).removeprefix(b"{"))
