"""Follows a damaged node's status to detect when its scrub has read the damage and the findings are repaired."""

from collections.abc import Mapping
from typing import Any

_REPAIRED = ("rebuilt", "removed", "rewritten", "cleared", "replaced")


class ScrubWatch:
    """Create it after the damage. `running`: the node has been running since before the damage."""

    def __init__(self, *, running: bool) -> None:
        self._running = running
        self._first: tuple[str, int] | None = None  # the boot and its passes, when first seen
        self.scrubbed = False  # whether a pass has begun and finished since the damage

    def see(self, status: Mapping[str, Any]) -> None:
        boot, passes = status["boot_id"], status["disk"]["scrub"]["passes"]
        self._first = self._first or (boot, passes)
        in_progress = self._running and boot == self._first[0]  # a pass may have begun before the damage
        self.scrubbed |= passes >= (self._first[1] + 2 if in_progress else 1)


def findings(status: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The status is empty if the node did not answer."""
    return list(status.get("disk", {}).get("findings", ()))


def unrepaired(status: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [one for one in findings(status) if one["repair"] not in _REPAIRED]
