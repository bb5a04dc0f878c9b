"""Storage errors in addition to those of `kvstore.base.errors`."""

from __future__ import annotations

from kvstore.base.errors import StartRefused


class DirectoryLost(StartRefused):
    """The directory has lost a hard state or a whole environment.

    Its replicas may have forgotten votes or acknowledged entries, so it must not serve under its old ids. The node
    calls `DataDirectory.set_aside` and joins as a new node.
    """


class SnapshotLost(Exception):
    """The snapshot's read transaction was closed, for example to grow the map. Open a new snapshot."""
