"""A store for backups and archives that keeps its files in memory."""

from collections.abc import Iterator

from kvstore.backups.backup.store import (
    ABANDONED_SECONDS,
    READ_BYTES,
    AlreadyExists,
    BufferedUpload,
    Upload,
    check_folder,
    check_name,
    not_found,
)


class MemoryStore:
    """`files` holds the contents by name."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}

    def read(self, name: str) -> Iterator[bytes]:
        data = self.files.get(check_name(name))
        if data is None:
            raise not_found(name)
        for at in range(0, len(data), READ_BYTES):
            yield data[at : at + READ_BYTES]

    def upload(self, name: str) -> Upload:
        return BufferedUpload(check_name(name), self._create)

    def replace(self, name: str) -> Upload:
        return BufferedUpload(check_name(name), self._replace)

    def _create(self, name: str, data: bytes) -> None:
        if name in self.files or self.files.setdefault(name, data) is not data:
            raise AlreadyExists(f"{name} already exists")

    def _replace(self, name: str, data: bytes) -> None:
        if name not in self.files:
            raise not_found(name)
        self.files[name] = data

    def folders(self, prefix: str = "") -> list[str]:
        below = (name.removeprefix(prefix) for name in self.list(check_folder(prefix)))
        return sorted({name.partition("/")[0] for name in below if "/" in name})

    def list(self, prefix: str = "", start: str = "", end: str = "") -> list[str]:
        names = self.files.copy()  # another thread may write
        return sorted(name for name in names if name.startswith(prefix) and start <= name and (not end or name < end))

    def delete(self, name: str) -> None:
        self.files.pop(check_name(name), None)

    def clean(self, older_than_seconds: float = ABANDONED_SECONDS) -> int:
        return 0
