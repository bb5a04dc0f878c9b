"""The backup format: checksummed pieces (one file per key range), a manifest, and verification.

Read first: docs/backup.md, then frames (encoding), piece, manifest, directory (resuming), archive (tar) and verify.

Invariant: a backup is valid only with its manifest, which is written last.
Invariant: only `s3` does network I/O. cli/backups drives it; host/backup and api/rest/backup produce the frames.

Any change to the encoding or to a field's meaning must make older readers refuse the backup, and needs
a new golden blob in tests/backup.
"""
