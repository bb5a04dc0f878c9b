"""An archive's store in memory, as one follower sees it: calls fail, and writes may succeed but report a failure.

`damage_a_file` harms what it holds.
"""

import random
from collections.abc import Callable, Container, Iterator
from typing import Self

from jepsen.memory.bucket import MemoryStore
from kvstore.backups.archive.cuts import HISTORIES
from kvstore.backups.backup.store import ABANDONED_SECONDS, Store, StoreError, Upload


def damage_a_file(store: MemoryStore, rng: random.Random, damaged: Container[str]) -> str:
    """Remove, truncate or alter a file, and return its name. Each folder is as likely, and in it the newest files.

    The last intact manifest is spared: without any, a follower waits for its volume to be mounted again.
    """
    intact = [name for name in store.list("cuts/") if name not in damaged]
    folders: dict[str, list[str]] = {}
    for name in store.list():
        if [name] != intact:
            folders.setdefault(HISTORIES if name.startswith(HISTORIES) else name.rpartition("/")[0], []).append(name)
    names = rng.choice(list(folders.values()))
    name = rng.choice(rng.choice((names, names[-3:])))
    data = store.files.pop(name)
    if data and rng.random() < 0.5:
        at = rng.randrange(len(data))
        store.files[name] = data[:at] + rng.choice((b"", bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]))
    return name


class FailingBucket:
    def __init__(self, store: Store, fails: Callable[[], bool], on_change: Callable[[str], None]) -> None:
        """`fails` is asked before each call and after each change. `on_change` gets each name written or deleted."""
        self._store = store
        self._fails = fails
        self.on_change = on_change

    def attempt(self) -> None:
        if self._fails():
            raise StoreError("the bucket failed")

    def read(self, name: str) -> Iterator[bytes]:
        self.attempt()
        yield from self._store.read(name)

    def upload(self, name: str) -> Upload:
        return _FailingUpload(self, name, self._store.upload(name))

    def folders(self, prefix: str = "") -> list[str]:
        self.attempt()
        return self._store.folders(prefix)

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        self.attempt()
        return self._store.list(prefix, start, end)

    def delete(self, name: str) -> None:
        self.attempt()
        self._store.delete(name)
        self.on_change(name)
        self.attempt()

    def clean(self, older_than_seconds: float = ABANDONED_SECONDS) -> int:
        self.attempt()
        return self._store.clean(older_than_seconds)


class _FailingUpload:
    def __init__(self, bucket: FailingBucket, name: str, upload: Upload) -> None:
        self._bucket = bucket
        self._name = name
        self._upload = upload

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *details: object) -> None:
        self._upload.__exit__(*details)

    def write(self, data: bytes) -> None:
        self._bucket.attempt()
        self._upload.write(data)

    def commit(self) -> None:
        self._bucket.attempt()
        self._upload.commit()
        self._bucket.on_change(self._name)
        self._bucket.attempt()
