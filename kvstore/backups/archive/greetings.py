"""How a standby makes itself known to the active site: it stores a greeting, which that site's idle records name.

An answer proves that the active site is paired, and that it reads what the standby writes. A promotion's mark will
therefore reach it, which it would not through a copy of the bucket. Every function blocks.

Invariant: a greeting is answered only by a cluster that is paired with this archive.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from kvstore.backup_format.frames import BackupDamaged
from kvstore.backups.archive.cuts import GREETING, GREETINGS
from kvstore.backups.backup.encryption import KeyMismatch
from kvstore.backups.backup.store import AlreadyExists, Store, put
from kvstore.base.limits import MIB
from kvstore.base.resume_token import origin_of
from kvstore.base.site import Names

GREETINGS_MAX = 16  # that a site answers
BYTES_MAX = 2 * MIB


def prefix_of(cluster: str) -> str:
    """A greeting's name adds 16 random hexadecimal digits to it."""
    return f"{GREETINGS}{origin_of(cluster, 0).hex()}-"


def greet(store: Store, name: str, own: Sequence[str]) -> None:
    """`own` names the standby's own credentials that have namesakes on the active site."""
    with suppress(AlreadyExists):
        put(store, name, msgspec.json.encode(own))


def withdraw(store: Store, prefix: str = GREETINGS, *, keep: str = "") -> None:
    for name in store.list(prefix):
        if name != keep and GREETING.fullmatch(name):
            store.delete(name)


def addressed_to(store: Store, cluster: str) -> tuple[str, ...]:
    own = prefix_of(cluster)
    names = [name for name in store.list(GREETINGS) if GREETING.fullmatch(name) and not name.startswith(own)]
    return tuple(names[:GREETINGS_MAX])


def own_credentials(store: Store, names: Iterable[str]) -> tuple[str, ...]:
    """Those that any of these greetings names. One that is gone or damaged names none."""
    found: set[str] = set()
    for name in names:
        data = bytearray()
        with suppress(FileNotFoundError, BackupDamaged, KeyMismatch, ValueError):
            for block in store.read(name):
                if len(data := data + block) > BYTES_MAX:
                    break
            found.update(msgspec.json.decode(data, type=Names))
    return tuple(sorted(found))
