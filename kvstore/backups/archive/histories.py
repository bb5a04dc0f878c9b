"""The histories at one location. The first is at its root, and each later one in `histories/ID/`.

Invariant: a history is a whole archive in its own folder, so it can neither hide nor prune another.
"""

from collections.abc import Container
from itertools import chain, count

from kvstore.backups.archive.cuts import CLUSTER, HISTORIES, is_own
from kvstore.backups.backup.store import Store, SubStore

FIRST = "main"
ID_CHARS = 12


def histories_in(store: Store) -> dict[str, Store]:
    """By id, without those that have no file. Blocks."""
    found = {FIRST: store} | {one: history_at(store, one) for one in store.folders(HISTORIES)}
    return {one: files for one, files in found.items() if has_files(files)}


def history_at(store: Store, history: str) -> Store:
    return SubStore(store, folder_of(history))


def folder_of(history: str) -> str:
    return "" if history == FIRST else f"{HISTORIES}{history}/"


def is_of_a_history(name: str) -> bool:
    """For a name at the location."""
    return is_own(name.split("/", 2)[-1] if name.startswith(HISTORIES) else name)


def adopted_id(cluster: str, taken: Container[str]) -> str:
    """Two followers of one cluster that adopt a location at once thus choose the same history."""
    ids = chain([cluster[:ID_CHARS]], (f"{cluster[:ID_CHARS]}-{number}" for number in count(2)))
    return next(one for one in ids if one not in taken)


def has_files(store: Store) -> bool:
    """Whether any manifest or piece of an archive is there. A directory may keep folders that are empty."""
    folders = (f"{top}{series}/" for top in ("cuts/", "pieces/") for series in store.folders(top))
    return any(is_own(name) for folder in chain([f"cuts/{CLUSTER}/"], folders) for name in store.list(folder))
