"""Parses sizes in options and settings."""

import math
import re
from fractions import Fraction

_SIZE = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,9})?) ?(?:([KMGT])(I?))?B?", re.ASCII | re.IGNORECASE)


def parse_size(raw: object) -> int:
    """GiB and Gi are binary, GB and G decimal. Rounds up, since 0 can mean no limit. Raises ValueError."""
    if (match := _SIZE.fullmatch(str(raw))) is None:
        raise ValueError(f"{raw!r} is not a size, such as 500MB or 2GiB")
    number, prefix, binary = match.groups()
    unit: int = (1_024 if binary else 1_000) ** ("KMGT".index(prefix.upper()) + 1 if prefix else 0)
    return math.ceil(Fraction(number) * unit)
