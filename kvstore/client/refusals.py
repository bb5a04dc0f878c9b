"""Remembers which write a `DiskFull` has refused, and for which client, so that features/room.py can ask again.

Invariant: this is no attribute of the exception. Journals and pickles store those, and a connector holds credentials.
"""

from typing import NamedTuple
from weakref import WeakKeyDictionary

from kvstore.base.errors import DiskFull
from kvstore.client.connection import Connector
from kvstore.operations.traits import Operation


class Origin(NamedTuple):
    """How a client reaches its keyspace."""

    endpoints: tuple[str, ...]
    keyspace: str
    connector: Connector


class Refusal(NamedTuple):
    origin: Origin
    operation: Operation


REFUSALS: WeakKeyDictionary[DiskFull, Refusal] = WeakKeyDictionary()


def note_refusal(error: DiskFull, origin: Origin, operation: Operation) -> None:
    error.keyspace = origin.keyspace
    REFUSALS[error] = Refusal(origin, operation)
