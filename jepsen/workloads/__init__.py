"""The workloads that `--workload` accepts, shared by real and simulated runs.

Read base.py for the interface and recorder.py for how histories are written.

Invariant: an operation is recorded as failed only if it definitely had no effect.
"""

from importlib.util import find_spec

from jepsen.workloads.archive import Archiving
from jepsen.workloads.bank import Bank
from jepsen.workloads.base import Workload
from jepsen.workloads.bystanders import Bystanders
from jepsen.workloads.etcd import Etcd
from jepsen.workloads.growing import Counter, Set
from jepsen.workloads.idempotence import Idempotence
from jepsen.workloads.lease import Leases
from jepsen.workloads.lock import FencedLock
from jepsen.workloads.register import Register, RegisterRest
from jepsen.workloads.scan import Scan
from jepsen.workloads.stale import Stale
from jepsen.workloads.sync import RegisterSync
from jepsen.workloads.tickets import Phantom, WriteSkew
from jepsen.workloads.transactions import Append
from jepsen.workloads.ttl import Ttl
from jepsen.workloads.txn_append import TxnAppend
from jepsen.workloads.txn_bank import TxnBank
from jepsen.workloads.watch import Watch

WORKLOADS: dict[str, type[Workload]] = {
    one.name: one
    for one in (
        *(Register, RegisterRest, Append, Set, Counter, Scan, Bank, Idempotence, Stale, Watch, Ttl),
        *(TxnBank, TxnAppend, WriteSkew, Phantom, FencedLock, Leases),
        *(RegisterSync, Etcd, Bystanders, Archiving),
    )
}
_HAS_ETCD_EXTRA = find_spec("ngh2") is not None
RUNNABLE = tuple(name for name, one in WORKLOADS.items() if _HAS_ETCD_EXTRA or not one.etcd_keyspace)
"""What `--workload all` selects."""
