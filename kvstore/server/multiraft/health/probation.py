"""How long a node must stay healthy before it leads again, and the drop-outs of peers that count towards it.

A node cannot count its own drop-outs, because a crash erases them and a partition looks like the peers' fault. So its
peers count them, and the node adopts what most of them say (multiraft/health/monitor).

Invariant: a node that has lost its majority blames nobody, and a graceful stop is no drop-out.
"""

from collections.abc import Callable, Collection

PROBATION_MS_MIN = 5_000  # after the first failure; doubles with each relapse
PROBATION_MS_MAX = 320_000
FORGIVEN_MS = 600_000  # this long after a probation has ended, the next failure counts as a first one


class Probation:
    __slots__ = ("_until_ms", "failures")

    def __init__(self) -> None:
        self.failures = 0
        self._until_ms = 0

    def on_failure(self, now_ms: int) -> None:
        self.failures = 1 if now_ms - self._until_ms >= FORGIVEN_MS else self.failures + 1
        self.restart(now_ms)

    def restart(self, now_ms: int) -> None:
        """The failure still lasts."""
        self._until_ms = now_ms + min(PROBATION_MS_MIN << min(self.failures - 1, 16), PROBATION_MS_MAX)

    def left_ms(self, now_ms: int) -> int:
        return max(0, self._until_ms - now_ms)


class PeerAbsences:
    """Watches the peers come and go. Times are on the boot clock."""

    def __init__(self) -> None:
        self.present: dict[str, None] = {}
        self.missing: list[str] = []
        self.dropouts: dict[str, Probation] = {}
        self._left_at_ms: dict[str, int] = {}  # of the peers that vanished without notice
        self._cut_off_at_ms = -1  # when this node last lacked a majority

    def is_suspect(self, node: str, now_ms: int) -> bool:
        """Whether the peer is on probation, or will be once it is seen again. Others may hear it a moment sooner."""
        dropouts = self.dropouts.get(node)
        has_vanished = self._left_at_ms.get(node, -1) > self._cut_off_at_ms
        return has_vanished or (dropouts is not None and dropouts.left_ms(now_ms) > 0)

    def look(
        self, now_ms: int, peers: Collection[str], is_alive: Callable[[str], bool], is_stopping: Callable[[str], bool]
    ) -> bool:
        """Return whether a peer has come or gone."""
        present = {node: None for node in peers if is_alive(node)}
        if 2 * (len(present) + 1) <= len(peers) + 1:
            self._cut_off_at_ms = now_ms
        if present == self.present and len(present) + len(self.missing) == len(peers):
            return False
        self._left_at_ms |= {node: now_ms for node in self.present if node not in present and not is_stopping(node)}
        for node in present:
            if self._left_at_ms.pop(node, -1) > self._cut_off_at_ms:
                self.dropouts.setdefault(node, Probation()).on_failure(now_ms)
        self.present, self.missing = present, [node for node in peers if node not in present]
        self._left_at_ms = {node: at for node, at in self._left_at_ms.items() if node in peers}
        self.dropouts = {node: one for node, one in self.dropouts.items() if node in peers}
        return True
