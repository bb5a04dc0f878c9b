"""Provides per-node disks and the preloaded fault library.

Invariant: both are set up before the nodes start, and only if a requested fault needs them.
"""

import subprocess

from jepsen.real.cluster import Cluster
from jepsen.real.disk import Disk
from jepsen.real.preload import Preload


class Machine:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.disks: dict[str, Disk] = {}
        self._preload: Preload | None = None

    @property
    def preload(self) -> Preload:
        assert self._preload is not None, "the nemesis was not prepared"
        return self._preload

    def want_disks(self) -> str | None:
        """Give each initial node its own disk, or return why that is impossible."""
        folder = self._cluster.folder
        for name, node in self._cluster.nodes.items():
            if name not in self.disks:
                try:
                    self.disks[name] = Disk(folder / f"{name}.disk", folder / "disks" / name)
                except (OSError, subprocess.SubprocessError) as error:
                    return f"cannot mount a disk per node: {error}"
                node.data = self.disks[name].path / "data"
        return None

    def want_preload(self) -> str | None:
        """Preload the fault library into each initial node, or return why that is impossible."""
        try:
            self._preload = self._preload or Preload(self._cluster.folder / "preload")
        except (OSError, subprocess.SubprocessError) as error:
            return f"cannot compile preload.c: {error}"
        for name, node in self._cluster.nodes.items():
            node.environment |= self._preload.environment(name)
        return None

    def correct_clocks(self) -> None:
        for name in () if self._preload is None else self._preload.nodes:
            self.preload.set(name, "clock_offset", 0.0)

    def close(self) -> None:
        for disk in self.disks.values():
            disk.close()
        if self._preload is not None:
            self._preload.close()
