"""etcd's snapshot files: a bbolt database, followed by its SHA-256.

Read first: pages (the file format, and where etcd keeps what).

Invariant: memory use does not grow with the size of the values in a file.
Invariant: this package does no network I/O, and does not need the `etcd` extra.
"""
