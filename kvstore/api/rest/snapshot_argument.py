"""?snapshot= on reads. Shards see only revisions, so the token's cluster and keyspace must be checked here."""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.base.errors import Invalid, Unavailable
from kvstore.base.resume_token import origin_of
from kvstore.operations.snapshots import SnapshotToken
from kvstore.service.protocol import DataService


def snapshot_in(query: Mapping[str, bytes], service: DataService, cluster: str, keyspace: str) -> SnapshotToken | None:
    if "snapshot" not in query:
        return None
    if "revision" in query or query.get("consistency") == b"stale":
        raise Invalid("the snapshot cannot be combined with revision or consistency=stale")
    token = SnapshotToken.decode(query["snapshot"].decode("latin-1"))
    number = service.routes()[1].get(keyspace)
    if number is None:  # NOT_FOUND would read as a missing key
        raise Unavailable(f"the keyspace {keyspace!r} does not exist, or this node does not know it yet")
    if token.origin != origin_of(cluster, number):
        raise Invalid("the snapshot belongs to another cluster or keyspace")
    return token
