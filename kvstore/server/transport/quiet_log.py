"""Limits a repeated warning to once a minute, since misconfigured peers retry constantly.

Invariant: at most KEYS_MAX distinct warnings are tracked.
"""

import logging

KEYS_MAX = 256
REPEAT_SECONDS = 60.0


class QuietLog:
    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._last: dict[str, float] = {}

    def warn(self, key: str, text: str, *, now: float) -> bool:
        """Log a warning unless `key` was logged in the minute before `now` (seconds). Returns True if logged."""
        last = self._last.get(key)
        if last is not None and now - last < REPEAT_SECONDS:
            return False
        self._last.pop(key, None)
        if len(self._last) >= KEYS_MAX:
            del self._last[next(iter(self._last))]
        self._last[key] = now
        self._logger.warning("%s", text)
        return True

    def forget(self, key: str) -> None:
        """Reset the key, so that a recurrence is logged immediately."""
        self._last.pop(key, None)
