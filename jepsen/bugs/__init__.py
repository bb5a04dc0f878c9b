"""Known bugs of real systems, planted in this store to show that the simulations detect them.

Read bug.py and patch.py first. search.py finds the first seed that exposes a bug and hints.py saves it. Every other
module lists one family of bugs. To add a bug, add a Bug to its family's BUGS.

Invariant: a bug counts as found only if the same seed passes without it.
"""

from jepsen.bugs import (
    archives,
    bystanders,
    copies,
    disks,
    health,
    membership,
    merges,
    operations,
    raft,
    reads,
    routes,
    sessions,
    sites,
    splits,
    storage,
    transactions,
    watches,
)
from jepsen.bugs.bug import Bug

FAMILIES = (
    raft,
    reads,
    storage,
    sessions,
    splits,
    merges,
    membership,
    operations,
    watches,
    transactions,
    routes,
    bystanders,
    archives,
    disks,
    health,
    copies,
    sites,
)
BUGS: dict[str, Bug] = {bug.name: bug for family in FAMILIES for bug in family.BUGS}
