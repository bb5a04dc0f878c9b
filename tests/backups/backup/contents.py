"""Reads all records of a cluster, to compare it with a restored one."""

from collections.abc import Iterator

from kvstore.backups.backup.piece_files import PieceFile, read_info
from kvstore.backups.backup.store import Store
from kvstore.operations import Item
from kvstore.storage.keys import DATA
from kvstore.storage.records import decode_data


def records_of(files: Store, name: str) -> Iterator[Item]:
    for pairs in PieceFile(files, read_info(files, name)).blocks():
        for stored, raw, _, _ in pairs:
            one = decode_data(stored, raw)
            yield Item(stored[len(DATA) + 4 :], one.value, one.mod_revision, one.create_revision, one.version)
