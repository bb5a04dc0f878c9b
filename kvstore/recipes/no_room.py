"""Tells when a handler or a step has failed only because the store is full.

Claims pass a full quota or disk, but the work's own writes may not. Counting such attempts would turn a whole backlog
into dead letters and failed runs, which frees nothing. So the work waits for room, and keeps its slot meanwhile, which
bounds how often its other effects are repeated.
"""

from kvstore.client import Client, DiskFull

WAIT_SECONDS = 10.0


def found_no_room(kv: Client, error: BaseException | None) -> bool:
    """Another keyspace's quota is an ordinary failure: one full tenant must not stop a queue that serves many."""
    if not isinstance(error, DiskFull) or error.keyspace is None:
        return False
    return not error.reason or error.keyspace == kv._keyspace
