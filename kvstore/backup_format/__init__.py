"""The pieces of backups and archives, which a node produces and the backup programs store, and etcd's snapshot files.

Read first: frames (the bytes), then piece. docs/internals/backup-format.md is the specification. changes and scratch
sort more rows than fit in memory, and cover checks key ranges for gaps.

Invariant: this package does no network I/O.

Any change to the encoding or to a field's meaning must make older readers refuse the piece, and needs a new golden
blob in tests/backup_format.
"""
