"""Takes and verifies backups. Archives share its fetcher, its stores and its encryption.

Read first: docs/backup.md, then manifest, store, fetch (pieces in), piece_files (rows out), run and destination
(taking a backup), and verify. kvstore/backup_format defines a piece, and restore/ reads backups back.

Invariant: a backup is valid only with its manifest, which is written last.
Invariant: only `s3` does network I/O. cluster/ reaches the nodes.

Any change to the manifest's meaning must make older readers refuse the backup, and needs a new sample in
tests/backups/backup.
"""
