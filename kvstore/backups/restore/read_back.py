"""Reports how the keyspaces of a restore differ from its source after they were written."""

from collections import Counter
from contextlib import aclosing

from kvstore.backups.restore.records import Difference, KeyspaceRestore
from kvstore.base.text import counted, visible
from kvstore.remote.failure import CommandFailed

KEY_CHARS_MAX = 80
NAMED_MAX = 5  # keyspaces in one message
_FAULTS: dict[Difference, str] = {"missing": "lacks {}", "foreign": "has {} from elsewhere"}


class ReadBack:
    def __init__(self) -> None:
        self._counts: dict[str, dict[Difference, int]] = {}  # by keyspace: its faults
        self._problems: list[str] = []

    async def check(self, part: KeyspaceRestore) -> None:
        """Raises the errors of the restore's sink and source."""
        counts: Counter[Difference] = Counter()
        first: dict[Difference, bytes] = {}
        async with aclosing(part.differences()) as differences:
            async for kind, key in differences:
                counts[kind] += 1
                first.setdefault(kind, key)

        def keys(kind: Difference) -> str:
            return counted(counts[kind], "key")

        def example(kind: Difference) -> str:
            return f"(the first is '{visible(first[kind].decode(errors='backslashreplace')[:KEY_CHARS_MAX])}')"

        if faults := [kind for kind in _FAULTS if counts[kind]]:
            self._counts[part.name] = {kind: counts[kind] for kind in faults}
            said = " and ".join(f"{_FAULTS[kind].format(keys(kind))} {example(kind)}" for kind in faults)
            self._problems.append(f"keyspace {part.name} {said}")

    def has_failed(self, keyspace: str) -> bool:
        return keyspace in self._counts

    def conclude(self) -> None:
        """Raise CommandFailed unless each keyspace held its source, apart from expired keys."""
        if self._problems:
            more = len(self._problems) - NAMED_MAX
            raise CommandFailed(
                "INCOMPLETE",
                "; ".join(self._problems[:NAMED_MAX]) + (f"; and {more} more" if more > 0 else ""),
                hint="something else changed it, such as another restore; delete the keyspace and restore it again "
                "with --only, or open it as it is with kvctl keyspaces end-restore",
                fields={"differences": self._counts},
            )
