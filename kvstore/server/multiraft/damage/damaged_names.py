"""Names a shard's damaged records for its operator, who heals a key by writing it."""

from kvstore.base.damage import DETAIL_CHARACTERS_MAX
from kvstore.base.limits import KEYSPACE_PREFIX_BYTES
from kvstore.server.state.lease_records import lease_id
from kvstore.storage.keys import DATA
from kvstore.storage.planes import HISTORY, LEASE_TIMERS, LEASES, without_plane

_LIST_CHARACTERS_MAX = DETAIL_CHARACTERS_MAX - 50  # the rest is for the counts
_NAMES_MAX = 32  # of each of the two kinds; more would not fit anyway


class DamagedNames:
    def __init__(self) -> None:
        self._keys: dict[str, None] = {}
        self._others: dict[str, None] = {}
        self._count = 0

    def add(self, stored: bytes) -> None:
        """`stored` is the record's key in the file, or the beginning of a long one."""
        self._count += 1
        key, names = stored.removeprefix(DATA), self._others
        if not stored.startswith(DATA):
            name = "stored results"
        elif key.startswith(HISTORY):
            name = "history"
        elif key.startswith((LEASES, LEASE_TIMERS)):
            name = f"lease {lease_id(without_plane(key))}"
        else:
            name, names = f"key {repr(without_plane(key)[KEYSPACE_PREFIX_BYTES:])[1:]}", self._keys
        if len(names) < _NAMES_MAX:
            names[name] = None

    def text(self) -> str:
        """As many names as fit in a finding, keys first."""
        first, *names = *self._keys, *self._others
        text = first if len(first) <= _LIST_CHARACTERS_MAX else first[:_LIST_CHARACTERS_MAX] + "..."
        while names and len(text) + len(names[0]) <= _LIST_CHARACTERS_MAX:
            text += f", {names.pop(0)}"
        is_all = not names and max(len(self._keys), len(self._others)) < _NAMES_MAX
        return f"{self._count:,} damaged record{'s' * (self._count > 1)}: {text}{'' if is_all else ', and more'}"
