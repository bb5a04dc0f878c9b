"""Why a shard refuses an operation of operations/etcd.py."""

from typing import Final

from kvstore.base.errors import Code
from kvstore.operations import Failure
from kvstore.operations.etcd import FUTURE_REVISION, KEY_NOT_FOUND, NOT_ETCD
from kvstore.server.state.history import History
from kvstore.server.state.history_reads import compacted

WRONG_KEYSPACE: Final = Failure(
    int(Code.INVALID),
    "This operation needs an etcd keyspace. Create one with `kvctl keyspaces create NAME --kind etcd`.",
    reason=NOT_ETCD,
)
MISSING_KEY: Final = Failure(
    int(Code.INVALID), "The key does not exist, so it has no value or lease to keep.", reason=KEY_NOT_FOUND
)
TOO_MANY_RANGES: Final = Failure(int(Code.TOO_LARGE), "This transaction has too many ranges after too many changes.")


def unreadable(revision: int, current: int, history: History) -> Failure | None:
    if revision > current:
        message = f"Revision {revision} is in the future; the keyspace is at {current}."
        return Failure(int(Code.INVALID), message, reason=FUTURE_REVISION)
    oldest = history.compacted_revision
    return compacted(revision, oldest) if revision < oldest else None
