"""What a backup is made of: pieces with checksums, a manifest that says they are all, and the proof of it.

Read first: docs/backup.md, then frames.py (bytes) -> files.py (of a folder, or of a tar) -> piece.py (one of them) ->
cover.py (no gap, no overlap) -> manifest.py -> directory.py (taking goes on where it stopped) -> archive.py (all in
one file) -> verify.py.

Invariant: a backup verifies only if its manifest is there, which is written last.
Invariant: nothing here asks a node for anything, and a node knows of it only the frames: who takes and restores a
           backup is kvstore/cli/backup and restore, who gives a shard is kvstore/host/backup and kvstore/api/rest/backup.

If you change a byte of a frame or the meaning of a field: FORMAT, and a new golden blob in tests/backup.
"""
