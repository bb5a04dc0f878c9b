"""Validates names, values and timeouts."""

import math

from kvstore.client import Invalid

SECONDS_MAX = 10 * 365 * 86_400


def encoded(text: bytes | str) -> bytes:
    if not isinstance(text, bytes | str):
        raise TypeError(f"a name or value must be bytes or str, not {type(text).__name__}")
    return text.encode() if isinstance(text, str) else bytes(text)


def checked_name(name: bytes | str) -> bytes:
    if not (data := encoded(name)):
        raise Invalid("the name is empty")
    return data


def checked_timeout(timeout: float | None) -> float | None:
    if timeout is not None and not timeout >= 0:
        raise Invalid("the timeout must be at least 0 seconds, or None for no limit")
    return None if timeout == math.inf else timeout


def checked_seconds(name: str, seconds: float, least: float = 0) -> float:
    if not isinstance(seconds, int | float):
        raise TypeError(f"{name} must be a number of seconds, not {type(seconds).__name__}")
    if not least <= seconds <= SECONDS_MAX:
        raise Invalid(f"{name} must be between {least:g} seconds and ten years")
    return seconds


def checked_count(name: str, count: int, most: int) -> int:
    if not isinstance(count, int):
        raise TypeError(f"{name} must be an int, not {type(count).__name__}")
    if not 1 <= count <= most:
        raise Invalid(f"{name} must be between 1 and {most:,}")
    return count
