"""How the cluster's version rises: by what the members report, decided where the meta group is led.

Pure: reports come in, mutations of the meta group go out.

`cluster/version` of the system keyspace holds the version that every member has been seen to run at least. A member
that has not reported to this driver yet, be it down, holds the version where it is: it may come back as what it was.
One that was removed does not.

Invariant: the record never falls, by compare-and-set; so what was begun because of it may go on for ever.
Invariant: a member's record says the version that the member itself told last. (0.1 wrote the leader's own there.)
Called by: office.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from kvstore.base.operations import Cas
from kvstore.base.versions import OLDEST, order
from kvstore.meta.members import Records, encode_member, member_key
from kvstore.state.shard import ShardState

VERSION_KEY = b"cluster/version"
CORRECTED_MAX = 100  # members' records in one batch


def read_version(meta: ShardState) -> str:
    """The cluster's version, as the meta group's state holds it here."""
    found = meta.get(VERSION_KEY)
    return OLDEST if found is None else found.value.decode("ascii", "replace")


class Upgrades:
    """What one driver has heard."""

    def __init__(self) -> None:
        self._heard: dict[str, str] = {}  # node id -> version; "" = it does not say

    @property
    def heard(self) -> Mapping[str, str]:
        return self._heard

    def hear(self, node: str, version: str) -> None:
        self._heard[node] = version

    def lowest(self, records: Records) -> str | None:
        """What every member runs at least; None while one of them has not reported."""
        told = [self._heard.get(member.record.node) for member in records.members]
        known = [version or OLDEST for version in told if version is not None]
        return min(known, key=order) if known and len(known) == len(told) else None

    def writes(self, records: Records, meta: ShardState) -> list[Cas]:
        """What is to be written now: corrected records of members, then the version if it rises."""
        writes: list[Cas] = []
        for member in records.members:
            version = self._heard.get(member.record.node)
            if version and version != member.record.version and len(writes) < CORRECTED_MAX:
                record = encode_member(replace(member.record, version=version))
                writes.append(Cas(0, member_key(member.record.name), record, member.revision))
        lowest, found = self.lowest(records), meta.get(VERSION_KEY)
        if lowest is not None and order(lowest) > order(read_version(meta)):
            revision = 0 if found is None else found.mod_revision
            writes.append(Cas(0, VERSION_KEY, lowest.encode(), revision))
        return writes
