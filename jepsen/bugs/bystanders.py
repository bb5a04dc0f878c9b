"""Bugs by which one caller's heavy work harms another."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Constant, Edit


def _beside(kind: str) -> Store:
    shares = Constant("jepsen.workloads.bystanders:SHARES", {"tick": 3, kind: 1})
    return Store("bystanders", (), {"nodes": 3, "fault_seconds": 3.0}, (shares,))


BUGS = (
    Bug(
        name="renewal-over-rate-limit",
        says="Renewals wait until another caller's batch over the rate limit is paid off.",
        seen="kvstore 0.3.0",
        patches=(
            Edit(
                "kvstore.server.service.tenants:Tenants._limit_rate",
                'self._charge_beside(self._renewals, keyspace, count, allowance, "renewals")',
                "self._charge(keyspace, max(count, limit), limit, meter)",  # as bulk work
            ),
        ),
        world=_beside("over_limit"),
    ),
    Bug(
        name="large-revision-compacts",
        says="A revision of over 12 MiB drops its shard's history, which ends watches and snapshots of other keys.",
        seen="kvstore 0.3.0",
        patches=(
            Edit("kvstore.server.state.change_log:ChangeLog._several_blocks", "elif self.divides:", "elif False:"),
        ),
        world=_beside("purge"),
    ),
)
