"""Opens the store that a URL names."""

import re
from pathlib import Path

from kvstore.backups.backup.store import Backend, DirectoryStore, StoreError

_SCHEME = re.compile(r"([a-zA-Z][a-zA-Z0-9+.-]+)://(.*)", re.DOTALL)


def open_store(url: str, *, s3_endpoint: str | None = None, s3_instance_role: bool = False) -> Backend:
    """`url` is a directory or s3://BUCKET/PREFIX. Nothing is read or created yet. Raises StoreError."""
    found = _SCHEME.fullmatch(url)
    if url == "-":
        raise StoreError("a backup or an archive cannot be piped: name a directory, a .tar file or s3://BUCKET/PREFIX")
    if found is None and url and not url.lower().startswith("s3:"):
        return DirectoryStore(Path(url))
    if found is None or found[1].lower() != "s3":
        raise StoreError(f"{url!r} is neither a directory nor s3://BUCKET/PREFIX")
    try:
        from kvstore.backups.backup.s3 import S3Store
    except ModuleNotFoundError as error:
        from kvstore.base.extras import install_advice

        raise StoreError(f"S3 needs the module {error.name}: {install_advice('s3')}") from None
    bucket, _, prefix = found[2].partition("/")
    return S3Store(bucket, prefix, endpoint=s3_endpoint, instance_role=s3_instance_role)
