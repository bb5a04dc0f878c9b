"""Storage errors in addition to those of `kvstore.base.errors`."""

import errno

from kvstore.base.errors import DamagedRecord, StartRefused

UNREADABLE = (errno.EIO, errno.EBADMSG)
"""How a read reports a bad sector, or a checksum error of the file system. The node treats both as damage."""


class DirectoryLost(StartRefused):
    """The directory has lost a hard state or a whole environment.

    Its replicas may have forgotten votes or acknowledged entries, so it must not serve under its old ids. If the
    cluster has other copies, the node sets the directory aside and replaces its former member.
    """

    def __init__(self, message: str, *, file: str = "") -> None:
        """`file` is the damaged file, relative to the data directory, or empty if it is not known."""
        super().__init__(message)
        self.file = file


class SnapshotLost(Exception):
    """The snapshot's read transaction was closed, for example to grow the map. Open a new snapshot."""


class FileDamaged(DamagedRecord):
    """An LMDB file's pages, its inventory, or a record that no shard owns is damaged.

    Rebuilding a replica cannot repair that, and writing to the file could spread it. The node stops, and its next start
    writes the file again from the intact records (`file_check`).
    """

    def __init__(self, text: str, *, file: str) -> None:
        """`file` is relative to the data directory."""
        super().__init__(f"{file} is damaged: {text}")
        self.file = file
        self.text = text


class FilesDiverged(FileDamaged):
    """The files are intact, but have diverged from the cluster's history. The next start sets them aside.

    It is a FileDamaged because the program that runs the node must react the same way: stop it and start its successor.
    """

    def __init__(self, text: str) -> None:
        DamagedRecord.__init__(self, text)
        self.file, self.text = "", text
