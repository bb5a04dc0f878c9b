"""An archive's store in memory, as one follower sees it: calls fail, and writes may succeed but report a failure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Self

from kvstore.backup.store import ABANDONED_SECONDS, Store, StoreError, Upload


class FailingBucket:
    def __init__(self, store: Store, fails: Callable[[], bool], on_commit: Callable[[str], None]) -> None:
        """`fails` is asked before each call, and again after each change."""
        self._store = store
        self._fails = fails
        self.on_commit = on_commit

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
        self._bucket.on_commit(self._name)
        self._bucket.attempt()
