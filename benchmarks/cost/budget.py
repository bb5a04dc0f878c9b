"""The stored figures, the verdict on a count, and the rules for changing a figure.

Invariant: a count passes only within TOLERANCE of its figure, either way. An unstored gain would hide later losses.
Invariant: an update leaves the rows that pass as they are, so small rises add up against the same figure.
Invariant: a figure rises, or appears, only with a reason, which stays in the file.
Invariant: figures are compared only on the Python version that counted them. Its patch releases count alike.
"""

import sys
from collections.abc import Collection, Mapping
from enum import StrEnum
from pathlib import Path

import msgspec

FILE = Path(__file__).with_name("figures.json")
PYTHON = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
TOLERANCE = 0.02
LISTED_SHARE_MIN = 0.002  # of a row; smaller functions are not stored by name

Counts = Mapping[str, float]
"""Bytecodes per operation, by function."""


class BudgetError(Exception):
    """The figures cannot be used or changed."""


class Figure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    bytecodes: float  # per operation
    reasons: list[str]  # one for each rise, oldest first
    functions: dict[str, float]
    unlisted: float  # the sum of the other functions


class Figures(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    python: str
    rows: dict[str, Figure]


class Verdict(StrEnum):
    OK = "ok"
    ROSE = "rose"
    FELL = "fell"
    NEW = "no figure"
    EMPTY = "counted nothing"


def total(counts: Counts) -> float:
    return round(sum(counts.values()), 1)


def judge(figure: Figure | None, counts: Counts) -> Verdict:
    if not (count := total(counts)):
        return Verdict.EMPTY
    if figure is None:
        return Verdict.NEW
    if abs(count - figure.bytecodes) <= TOLERANCE * figure.bytecodes:
        return Verdict.OK
    return Verdict.ROSE if count > figure.bytecodes else Verdict.FELL


def updated(figures: Figures, measured: Mapping[str, Counts], known: Collection[str], reason: str) -> Figures:
    """Store the rows that do not pass, and drop those that are not `known`. Raises BudgetError."""
    rows = dict(figures.rows)
    for row, counts in measured.items():
        old = rows.get(row)
        reasons = old.reasons if old else []
        match judge(old, counts):
            case Verdict.EMPTY:
                raise BudgetError(f"`{row}` counted nothing, so the meter is broken")
            case Verdict.FELL:
                rows[row] = _figure(counts, reasons)
            case Verdict.ROSE | Verdict.NEW:
                change = f"{old.bytecodes} to {total(counts)}" if old else f"{total(counts)} at first"
                if not reason.strip():
                    raise BudgetError(f"`{row}` needs a --reason ({change}); nothing was stored")
                rows[row] = _figure(counts, [*reasons, f"{change}: {reason.strip()}"])
    return Figures(figures.python, {row: rows[row] for row in known if row in rows})


def _figure(counts: Counts, reasons: list[str]) -> Figure:
    bytecodes = total(counts)
    listed = {name: round(counts[name], 1) for name in sorted(counts) if counts[name] >= LISTED_SHARE_MIN * bytecodes}
    return Figure(bytecodes, reasons, listed, round(bytecodes - total(listed), 1))


def read(path: Path) -> Figures:
    """A missing file has no rows. Raises BudgetError."""
    try:
        figures = msgspec.json.decode(path.read_bytes(), type=Figures)
    except FileNotFoundError:
        return Figures(PYTHON, {})
    except (OSError, msgspec.DecodeError) as error:
        raise BudgetError(f"cannot read {path}: {error}") from error
    if figures.python != PYTHON:
        raise BudgetError(
            f"the figures are for {figures.python}, and {PYTHON} compiles to other bytecodes. "
            f"Use {figures.python}, or keep figures of your own with --figures FILE"
        )
    for row, figure in figures.rows.items():
        if figure.bytecodes <= 0 or round(total(figure.functions) + figure.unlisted, 1) != figure.bytecodes:
            raise BudgetError(f"`{row}` in {path} is not the sum of its functions: restore it, and use --update")
    return figures


def write(path: Path, figures: Figures) -> None:
    """Each function has a line, in the order of their names."""
    path.write_bytes(msgspec.json.format(msgspec.json.encode(figures), indent=1) + b"\n")
