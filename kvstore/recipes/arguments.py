"""Validates names, values and timeouts."""

import math

from kvstore.client import Invalid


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
