"""An LD_PRELOAD library that skews a running node's wall clock and delays, hangs or fails its fsync calls.

preload.c is compiled for each run and needs no root. It is controlled through one memory-mapped file per node.
libfaketime is too slow here: with an adjustable clock it reads a file on every clock call.
"""

import mmap
import shutil
import struct
import subprocess
from importlib import resources
from pathlib import Path

FIELDS = (
    "clock_offset",
    "clock_drift",
    "drift_from",
    "sync_seconds",
    "sync_fails",
    "sync_failed",
    "stall_log",
    "stall_state",
)
"""The fields of `struct faults`, in order. All are doubles."""
COMPILER = "cc"
BUILD_SECONDS_MAX = 60
_DOUBLE = struct.Struct("=d")


def lacking() -> str | None:
    """Return why this is unavailable on this machine, or None."""
    return None if shutil.which(COMPILER) else f"no C compiler found ({COMPILER}; Debian: gcc)"


class Preload:
    def __init__(self, folder: Path) -> None:
        """Build the library. Raises CalledProcessError."""
        self._folder = folder
        self._library = folder / "preload.so"
        self._maps: dict[str, mmap.mmap] = {}
        folder.mkdir(parents=True, exist_ok=True)
        with resources.as_file(resources.files("jepsen.real").joinpath("preload.c")) as source:
            command = [COMPILER, "-shared", "-fPIC", "-O1", "-o", str(self._library), str(source), "-ldl"]
            subprocess.run(command, check=True, capture_output=True, timeout=BUILD_SECONDS_MAX)

    def environment(self, node: str) -> dict[str, str]:
        """Return the node's environment variables, with no fault active."""
        file = self._folder / f"{node}.faults"
        if node not in self._maps:
            file.write_bytes(bytes(_DOUBLE.size * len(FIELDS)))
            with file.open("r+b") as opened:
                self._maps[node] = mmap.mmap(opened.fileno(), 0)
        return {"LD_PRELOAD": str(self._library.resolve()), "JEPSEN_FAULTS": str(file.resolve())}

    @property
    def nodes(self) -> list[str]:
        return list(self._maps)

    def set(self, node: str, field: str, value: float) -> None:
        _DOUBLE.pack_into(self._maps[node], _DOUBLE.size * FIELDS.index(field), value)

    def get(self, node: str, field: str) -> float:
        (value,) = _DOUBLE.unpack_from(self._maps[node], _DOUBLE.size * FIELDS.index(field))
        return float(value)

    def close(self) -> None:
        for opened in self._maps.values():
            opened.close()
        self._maps.clear()
