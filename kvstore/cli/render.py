"""What commands print: JSON for programs, tables for people, plain text where stdout is no terminal.

Invariant: JSON goes to stdout as UTF-8, one value and a line break; tables never wrap a row when piped.
"""

import json
import re
import shutil
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.text import visible

if TYPE_CHECKING:
    from rich.console import Console

WIDE = 10_000  # columns of a table that goes to a pipe: it must not be folded
_CONTROLS = re.compile(rb"\x7f|\xc2[\x80-\x9f]|\xe2\x80[\xa8-\xae]|\xe2\x81[\xa6-\xa9]")
"""DEL, C1 controls, line separators and bidirectional overrides in UTF-8. JSON allows them unescaped."""


def print_json(value: Any) -> None:
    click.echo(to_json(value, pretty=sys.stdout.isatty()))


def print_answer(answer: Any, text: str, *, as_json: bool) -> None:
    if as_json:
        print_json(answer)
    else:
        click.echo(text)


def to_json(value: Any, *, pretty: bool = False) -> bytes:
    import msgspec  # deferred, to keep --help fast

    try:
        data = msgspec.json.encode(value, enc_hook=str)
    except TypeError, UnicodeEncodeError:  # a key of None, or a file name that is not UTF-8
        return json.dumps(value, default=str).encode()
    if pretty:
        data = msgspec.json.format(data)
    return without_controls(data)


def without_controls(data: bytes) -> bytes:
    """The same JSON, safe for a terminal."""
    return _CONTROLS.sub(lambda found: b"\\u%04x" % ord(found[0].decode()), data)


def note(text: str) -> None:
    """Print a message that is not part of the result to stderr."""
    with suppress(OSError):  # a lost terminal or a full log must not stop the work
        click.echo(text, err=True)


def warn(text: str) -> None:
    """Tell of an effect or a risk that the result does not show. It never changes stdout or the exit code."""
    note(f"warning: {visible(text)}")


def error_console() -> Console:
    """Where progress bars and live views go."""
    from rich.console import Console

    return Console(stderr=True)


def columns() -> int:
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else WIDE


def print_table(
    headings: Sequence[str],
    rows: Iterable[Sequence[Any]],
    *,
    empty: str = "nothing",
    folds: str = "",
    continues: bool = False,
) -> None:
    """Print a table. Headings that start with ">" are right-aligned.

    `folds` names the only column that may wrap on a narrow terminal; "" allows any. A table that `continues` another
    has no headings.
    """
    from rich import box
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    lines = [[_cell(value) for value in row] for row in rows]
    if not lines:
        note(empty)
        return
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, collapse_padding=True, header_style="bold")
    table.show_header = not continues
    for heading in headings:
        table.add_column(
            heading.lstrip(">"),
            justify="right" if heading.startswith(">") else "left",
            overflow="fold",
            no_wrap=bool(folds) and heading != folds,
        )
    for line in lines:
        table.add_row(*(Text(text, style=_style(text)) for text in line))
    if sys.stdout.isatty():
        Console().print(table)
        return
    console = Console(width=WIDE, color_system=None)
    with console.capture() as capture:
        console.print(table)
    for row in capture.get().splitlines():
        click.echo(row.rstrip())


def _cell(value: Any) -> str:
    if value is None or value == "":
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:,.3f}"
    return f"{value:,}" if isinstance(value, int) else str(value)


_STYLES = {"alive": "green", "up": "green", "suspect": "yellow", "dead": "red", "down": "red", "left": "dim"}


def _style(text: str) -> str:
    return _STYLES.get(text, "")


def round_trip_text(milliseconds: object) -> str:
    """0.2541 -> 0.25 ms; 12.3 -> 12 ms."""
    if not isinstance(milliseconds, int | float):
        return "-"
    return f"{milliseconds:.2f} ms" if milliseconds < 10 else f"{milliseconds:.0f} ms"
