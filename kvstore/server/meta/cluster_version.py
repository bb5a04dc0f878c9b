"""Raises the cluster version, on the meta leader, from the versions that members report.

Pure: takes reports and returns mutations of the meta group.

The key `cluster/version` holds the lowest version that any member runs. A member that has not reported to the current
driver blocks an increase, because it may come back with its old version. Removed members do not count.

Invariant: the version never decreases (compare-and-set), so a feature that it enables stays enabled.
Invariant: a member's record holds the version that the member last reported.
Called by: placement/service.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from kvstore.base.versions import OLDEST, order
from kvstore.operations import Cas
from kvstore.server.meta.members import Records, encode_member, member_key
from kvstore.server.state.shard import ShardState

VERSION_KEY = b"cluster/version"
CORRECTED_MAX = 100  # member records updated per batch


def read_version(meta: ShardState) -> str:
    """Read the cluster version from the local meta replica."""
    found = meta.get(VERSION_KEY)
    return OLDEST if found is None else found.value.decode("ascii", "replace")


class Upgrades:
    """The member versions reported to the current placement driver."""

    def __init__(self) -> None:
        self._reported: dict[str, str] = {}  # node id -> version; empty if its report has none

    @property
    def heard(self) -> Mapping[str, str]:
        return self._reported

    def hear(self, node: str, version: str) -> None:
        self._reported[node] = version

    def lowest(self, records: Records) -> str | None:
        """Return the lowest member version, or None until every member has reported."""
        reported = [self._reported.get(member.record.node) for member in records.members]
        known = [version or OLDEST for version in reported if version is not None]
        return min(known, key=order) if known and len(known) == len(reported) else None

    def writes(self, records: Records, meta: ShardState) -> list[Cas]:
        """Return updates of outdated member records, followed by the new cluster version if it rises."""
        writes: list[Cas] = []
        for member in records.members:
            version = self._reported.get(member.record.node)
            if version and version != member.record.version and len(writes) < CORRECTED_MAX:
                record = encode_member(replace(member.record, version=version))
                writes.append(Cas(0, member_key(member.record.name), record, member.revision))
        lowest, found = self.lowest(records), meta.get(VERSION_KEY)
        if lowest is not None and order(lowest) > order(read_version(meta)):
            revision = 0 if found is None else found.mod_revision
            writes.append(Cas(0, VERSION_KEY, lowest.encode(), revision))
        return writes
