"""A file that tells the next start to check the LMDB files before it opens them.

Damage can kill a process inside LMDB, at the same place after every restart. The marker breaks that loop. It is blank,
or holds lines of these kinds:

    start                   a process opened the directory, and has neither closed it nor run for long
    damaged FILE: TEXT      the node stopped because of FileDamaged
    checked                 that process began with a check, after a crash, and found nothing
    anything else           a stack trace, written as the process died (system/crash_guard)

Invariant: a blank marker still occupies a block, so that a line can be added on a full disk.
"""

import os
import threading
from contextlib import suppress
from pathlib import Path

from kvstore.storage.errors import FileDamaged
from kvstore.system.private_files import FILE_MODE

SUSPECT = "SUSPECT"
SHORT_RUNS_MAX = 2  # one unclean exit soon after a start is most likely a kill
READ_BYTES_MAX = 16_384
_START, _CHECKED, _DAMAGED = "start", "checked", "damaged "


class SuspectMarker:
    def __init__(self, directory: Path) -> None:
        """Read the marker that earlier processes have left. Raises OSError."""
        self.descriptor = os.open(directory / SUSPECT, os.O_RDWR | os.O_CREAT | os.O_APPEND, FILE_MODE)
        with suppress(OSError):  # the node must still open it after root ran an offline tool
            owner = directory.stat()
            os.fchown(self.descriptor, owner.st_uid, owner.st_gid)
        try:
            text = os.pread(self.descriptor, READ_BYTES_MAX, 0).decode(errors="replace")
        except OSError as error:
            text = f"the marker can't be read: {error}"
        text = text.replace("\0", "")  # a power cut can leave zeros in place of the last lines
        lines = [line for line in text.splitlines() if line.strip()]
        self.damage = {
            file: what
            for line in lines
            if line.startswith(_DAMAGED)
            for file, _, what in [line.removeprefix(_DAMAGED).partition(": ")]
        }
        self.crash = "\n".join(
            line for line in lines if line not in (_START, _CHECKED) and not line.startswith(_DAMAGED)
        )
        self.crashed_again = bool(self.crash) and _CHECKED in lines
        self.is_set = bool(self.damage or self.crash) or lines.count(_START) >= SHORT_RUNS_MAX
        self._holds_damage = False
        self._closed = False
        self._clearing = threading.Lock()

    def on_start(self) -> None:
        self._add(_START)

    def on_nothing_found(self) -> None:
        self._add(_CHECKED)

    def on_damage(self, error: FileDamaged) -> None:
        """Record the damage, so that `clear` no longer has an effect."""
        with self._clearing:
            if not self._holds_damage:
                self._holds_damage = True
                self._add(f"{_DAMAGED}{error.file}: {' '.join(error.text.split())}")

    def clear(self) -> None:
        with self._clearing, suppress(OSError):
            if not (self._holds_damage or self._closed):
                os.ftruncate(self.descriptor, 0)
                self._add("")

    def clear_soon(self) -> None:
        """For the event loop, which a stalled disk must not stop."""
        threading.Thread(target=self.clear, name="clear-marker", daemon=True).start()

    def _add(self, line: str) -> None:
        """Not synced: after a power cut, the damage is simply found again. A failure loses no more than that."""
        with suppress(OSError):
            os.write(self.descriptor, f"{line}\n".encode(errors="backslashreplace"))

    def close(self) -> None:
        with self._clearing:
            self._closed = True
            os.close(self.descriptor)
