"""Backups, and what they share with archives: checksummed pieces (one file per key range), a fetcher and stores.

Read first: docs/backup.md, then frames (encoding), piece, manifest, store, fetch (pieces in), piece_files (rows out),
run and destination (taking a backup), and verify. kvstore/backups/restore reads them back.

Invariant: a backup is valid only with its manifest, which is written last.
Invariant: only `s3` does network I/O. remote/ reaches the nodes; server/multiraft/backup/pieces and
           server/api/rest/backup produce the frames.

Any change to the encoding or to a field's meaning must make older readers refuse the backup, and needs
a new golden blob in tests/backups/backup.
"""
