"""Bugs that let an unhealthy node hold back the healthy ones."""

from jepsen.bugs.bug import Bug, Store
from jepsen.bugs.patch import Edit

_CHECK = "kvstore.server.multiraft.health.monitor:HealthMonitor._check"


def _under(fault: str) -> Store:
    return Store("register", (), {"nodes": 3, "shards": 2, "fault_seconds": 1.0, "permanent": (fault,)})


BUGS = (
    Bug(
        name="stalled-state-keeps-leading",
        says="A node whose state file hangs keeps its leaders, because its log still syncs.",
        seen="kvstore 0.4.0",
        patches=(Edit(_CHECK, "self._slow_flush()", '""'),),
        world=_under("stall-state"),
    ),
    Bug(
        name="cut-link-fails-requests",
        says="A node that cannot reach a leader keeps forwarding to it, and the leader stays.",
        seen="kvstore 0.4.0",
        patches=(
            Edit(_CHECK, "self._cut_links()", '""'),
            Edit("kvstore.server.router.router:ShardRouter._detour", "reaches(route.address)", "True"),
        ),
        world=_under("cut-link"),
    ),
)
