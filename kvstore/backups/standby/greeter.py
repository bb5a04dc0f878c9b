"""The standby's side of archive/greetings.py: it keeps a greeting in the archive, and looks for the answer."""

import secrets
from collections.abc import Sequence

from kvstore.backups.archive import greetings
from kvstore.backups.standby.source import Source

MISSES_MAX = 3  # a follower and a guest may each have listed the greetings just before this one was stored
UNANSWERED = (
    "the active site does not see what this one writes to the archive, so a promotion could not fence it: both must "
    "use the same bucket, not a copy, and a site that was paired with another archive needs kvctl standby unpair"
)


class Greeter:
    """The methods block, and raise the store's errors."""

    def __init__(self, cluster: str) -> None:
        self._prefix = greetings.prefix_of(cluster)
        self._name = ""
        self._greeted: object = None  # the archive, and the names in the greeting
        self._seen = ""  # the checksum of the last idle record
        self._misses = 0

    def is_answered(self, source: Source, own: Sequence[str]) -> bool | None:
        """None while that is not known, as when the active site is silent or runs an older release."""
        store, idle = source.archive.store, source.idle
        if self._greeted != (source.archive.id, own):
            self._name = self._new_name()
            greetings.greet(store, self._name, own)
            greetings.withdraw(store, self._prefix, keep=self._name)
            self._greeted, self._seen, self._misses = (source.archive.id, own), idle.checksum if idle else "", 0
        if idle is None or idle.standbys is None or idle.checksum == self._seen:
            return None
        self._seen = idle.checksum
        if self._name in idle.standbys:
            self._misses = 0
            return True
        self._misses += 1
        greetings.greet(store, self._name, own)  # it may have been deleted
        return False if self._misses >= MISSES_MAX else None

    def try_writing(self, source: Source) -> None:
        greetings.greet(source.archive.store, name := self._new_name(), ())
        source.archive.store.delete(name)

    def _new_name(self) -> str:
        return self._prefix + secrets.token_hex(8)
