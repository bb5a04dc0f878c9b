"""Sizes, durations, counts and users' text, as people read them."""

import re

_QUOTATION = re.compile(r"""(?:(?<!\w)b?\\*['"]|\.\.\.).*""", re.DOTALL)


def without_keys(text: str) -> str:
    """A message up to its first quotation or omission. Messages name a key only by its `repr`."""
    return _QUOTATION.sub("(hidden)", text)


def visible(text: str) -> str:
    """Escape the characters that a terminal would act on or hide."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def counted(number: int, what: str) -> str:
    return f"{number:,} {what}" + ("" if number == 1 else "s")


def bytes_text(count: int | None) -> str:
    """1536 -> 1.5 KiB."""
    if count is None:
        return "-"
    amount = float(count)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if amount < 1024:
            return f"{amount:.0f} {unit}" if unit == "B" else f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"


def duration_text(seconds: float | None) -> str:
    """93784 -> 1d 2h."""
    if seconds is None:
        return "-"
    whole = int(seconds)
    parts = [(whole // 86_400, "d"), (whole // 3_600 % 24, "h"), (whole // 60 % 60, "m"), (whole % 60, "s")]
    while len(parts) > 1 and parts[0][0] == 0:
        parts.pop(0)
    return " ".join(f"{number}{unit}" for number, unit in parts[:2])
