"""The keys of a prefix, and the dicts through which any thread reads them.

A reader's dict must not change, and copying it for each update would cost too much. So a dict that no reader holds any
more is handed out again, after updating only the keys that have changed since.

Invariant: a dict changes only while nothing else refers to it. Only `snapshot` hands out references, under the lock.
Invariant: changes become visible only in `commit`, all at once.
"""

import sys
import threading
from typing import Any, NoReturn

from kvstore.client import Event, TooLarge

KEY_OVERHEAD_BYTES = 200  # about what Python needs for one more key in all the dicts
SNAPSHOTS_MAX = 2  # a loop over a view still holds one while it asks for the next


def _refuse(*_: object, **__: object) -> NoReturn:
    raise TypeError("a view's dict is read-only: change a copy of it, or write to the store")


class ReadOnlyDict(dict[bytes, bytes]):
    """Like a client, it also accepts a key as `str`."""

    __slots__ = ()
    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def __missing__(self, key: object) -> bytes:
        if isinstance(key, str):
            return self[key.encode()]
        raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key.encode() if isinstance(key, str) else key)

    def get(self, key: bytes | str, default: Any = None, /) -> Any:
        return super().get(key.encode() if isinstance(key, str) else key, default)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _Snapshot:
    def __init__(self, values: dict[bytes, bytes]) -> None:
        self.values = ReadOnlyDict(values)
        self.stale: set[bytes] = set()  # the keys that have changed since
        self._unshared = sys.getrefcount(self.values)

    def is_shared(self) -> bool:
        return sys.getrefcount(self.values) > self._unshared

    def refresh(self, values: dict[bytes, bytes]) -> None:
        for key in self.stale:
            if key in values:
                dict.__setitem__(self.values, key, values[key])
            else:
                dict.pop(self.values, key, None)
        self.stale.clear()


class PrefixCopy:
    """A `local_copy.Copy`. Only `snapshot` may be called outside the client's event loop."""

    def __init__(self, bytes_max: int) -> None:
        self.values: dict[bytes, bytes] = {}
        self._staged: dict[bytes, bytes | None] = {}
        self._size = 0  # including what is staged
        self._bytes_max = bytes_max
        self._snapshots: list[_Snapshot] = []  # the most recent is last
        self._lock = threading.RLock()  # a signal handler may read the view

    def __setitem__(self, key: bytes, event: Event, /) -> None:
        self._stage(key, event.value)

    def pop(self, key: bytes, default: None, /) -> None:
        self._stage(key, None)

    def commit(self) -> bool:
        """Show the staged changes, and return whether any key differs."""
        staged, self._staged = self._staged, {}
        changes = {key: value for key, value in staged.items() if self.values.get(key) != value}
        with self._lock:
            for key, value in changes.items():
                if value is None:
                    del self.values[key]
                else:
                    self.values[key] = value
            for snapshot in self._snapshots:
                snapshot.stale.update(changes)
            self._snapshots = [one for one in self._snapshots if len(one.stale) <= len(self.values)]
        return bool(changes)

    def snapshot(self) -> dict[bytes, bytes]:
        with self._lock:
            if self._snapshots and not self._snapshots[-1].stale:
                return self._snapshots[-1].values
            chosen = next((one for one in reversed(self._snapshots) if not one.is_shared()), None)
            chosen = chosen or _Snapshot(self.values)
            chosen.refresh(self.values)
            self._snapshots = [*(one for one in self._snapshots if one is not chosen), chosen][-SNAPSHOTS_MAX:]
            return chosen.values

    def _stage(self, key: bytes, value: bytes | None) -> None:
        """Raises TooLarge."""
        old = self._staged.get(key, self.values.get(key))
        self._size += _size(key, value) - _size(key, old)
        if self._size > self._bytes_max:
            raise TooLarge(
                f"the observed keys need more than {self._bytes_max} bytes: narrow the prefix, or raise max_bytes"
            )
        self._staged[key] = value


def _size(key: bytes, value: bytes | None) -> int:
    return 0 if value is None else len(key) + len(value) + KEY_OVERHEAD_BYTES
