"""A node's memory budget, and every size that follows from it.

BASE_BYTES covers the process itself, and its first connections and results. Sizes are percentages of the rest of the
budget, and some have an upper limit. They fall into three groups:

    Set aside, 47%     Unflushed changes (11, and as much for their flush), caches (10), a write's way through the
                       log (13) and renewals (2). These are never lent. What remains is one account (account.py), which
                       the other two groups share.
    Front ends, 38%    Requests (10), responses (25), and changes that wait for watchers (3). Connections get what
                       these leave of the account, so all of them fit at once. Requests and responses have high
                       floors, because the largest of each must always fit.
    Others, 84%        Open watches (21), leases (20), stored results (15), a follower's entries (16) and TLS buffers
                       (12). A cluster that needs much of one can have it. They cannot all be full at once, so each
                       is sure of only a sixteenth of its size.

For example, a budget of 1,024 MiB leaves 912 above the base, so one percent is 9.12 MiB. The process and what is set
aside take 501, and the account has the other 523. Its pools' sizes add up to 1,333, and their floors to 269. Leases
alone can take 190 MiB, but are sure of only 12 while the other pools are full.

The percentages are a choice, which only the invariants constrain. tests/server/resources/test_memory_budget.py checks
those for many budgets, and docs/limits.md lists the resulting capacities.

Invariant: the parts that are set aside and the account add up to the budget.
Invariant: a pool that is used alone gets its whole size.
Invariant: however full the others are, a request, a stream reply or a Range of the largest size fits its empty pool.
Invariant: the sizes depend on the budget alone, never on the machine. None of them decides a result in apply, so
           nodes with different budgets hold the same data.
"""

from collections.abc import Callable

from kvstore.base import documents, limits
from kvstore.base.limits import GIB, KIB, MIB
from kvstore.server.resources.account import Account
from kvstore.server.resources.pool import BULK, SMALL, Hold, Pool
from kvstore.server.resources.stalled_readers import StalledReaders
from kvstore.server.resources.tls_buffers import TlsBuffers
from kvstore.server.resources.waiting_reads import WaitingReads

BUDGET_BYTES_MIN = 256 * MIB
BUDGET_BYTES_DEFAULT = 4 * GIB  # for an embedded node, and the most that `kvstore serve` chooses by itself
SHORT_PART = 0.6  # of the budget; TLS connections end early, because closing them takes time
PROCESS_BYTES = 64 * MIB  # the interpreter, the shards and the requests being executed
BASE_RESULTS_BYTES = 16 * MIB
BASE_BYTES = PROCESS_BYTES + BASE_RESULTS_BYTES + 32 * MIB  # the last for the first connections
REQUESTS_BYTES_MIN = 10 * ((BUDGET_BYTES_MIN - BASE_BYTES) // 100)  # the smallest pool, which fits any request
WRITE_COPIES = 3  # of a queued write: as a frame, decoded, and as an entry
UNWRITTEN_COPIES = 3  # of an entry that waits for a follower's disk, besides the journal's
BATCH_COPIES = UNWRITTEN_COPIES + 1  # as many bytes again may wait to be applied
UNMETERED_BYTES = 64 * KIB  # a connection may buffer this much without a pool; the connection limit bounds it
CONNECTION_BYTES = 32 * KIB  # what an idle stream or watch takes; a plain REST connection takes a third
TLS_CONNECTION_BYTES = 80 * KIB
BULK_RESPONSE_BYTES = 256 * KIB  # a larger response takes the bulk lane


def response_lane(size: int) -> int:
    return BULK if size > BULK_RESPONSE_BYTES else SMALL


def connection_bytes(*, tls: bool) -> int:
    return TLS_CONNECTION_BYTES if tls else CONNECTION_BYTES


class Memory:
    """One node's pools and sizes, in bytes."""

    def __init__(self, budget: int = BUDGET_BYTES_DEFAULT) -> None:
        assert budget >= BUDGET_BYTES_MIN
        self.budget = budget
        self.anonymous_bytes: Callable[[], int | None] = lambda: None  # set by a program that owns its process
        percent = (budget - BASE_BYTES) // 100

        self.table_bytes_max = min(limits.MEMTABLE_BYTES_MAX, 11 * percent)  # a flush needs as much again for its pages
        self.record_cache_bytes = min(limits.RECORD_CACHE_BYTES, 4 * percent)
        self.overlay_cache_bytes = max(16 * MIB, 2 * percent)  # two overlays, or scans would evict each other's
        self.recent_changes_bytes = percent
        self.timer_bytes = 3 * percent
        self.log_cache_bytes = min(limits.LOG_CACHE_BYTES, percent)
        self.journal_bytes_max = min(limits.JOURNAL_BYTES_MAX, limits.JOURNAL_STORE_BYTES + 3 * percent)
        self.writes = Pool(3 * percent)
        """Writes that a leader has queued."""
        renewals = 2 * percent
        caches = self.record_cache_bytes + self.overlay_cache_bytes + self.recent_changes_bytes + self.timer_bytes
        log = WRITE_COPIES * self.writes.total + self.log_cache_bytes + self.journal_bytes_max
        self.account = account = Account(budget - PROCESS_BYTES - caches - log - 2 * self.table_bytes_max - renewals)

        def shared(size: int, floor_divisor: int) -> Pool:
            return account.open(size, floor=size // floor_divisor)

        responses = 25 * percent
        self.response_bytes_max = min(limits.ETCD_RESPONSE_BYTES_MAX, responses // 2)  # sending copies it
        self.event_bytes_max = min(limits.ETCD_EVENTS_BYTES_MAX, responses // 3)
        self.batch_bytes_max = 6 * MIB + 4 * percent
        """Log entries on their way to a follower, and again those that it has read to apply them."""
        self.unapplied_bytes_max = min(limits.UNAPPLIED_BYTES_MAX, percent // 4)  # one replica's part of the latter

        self.requests = account.open(10 * percent, floor=max(REQUESTS_BYTES_MIN, 2 * percent), reserve=renewals)
        """Input that waits: bodies, stream messages, etcd requests, forwarded frames, commits and lock waiters."""
        self.responses = account.open(responses, floor=max(4 * self.response_bytes_max // 3 + 1, responses // 8))
        """Responses that are being built or wait for their readers, and HTTP/2 streams. A Range may take 3/4."""
        self.watches = shared(2 * percent, 4)
        """Changes that wait for the readers of native and REST watches."""
        self.gateway = shared(percent, 4)
        """Messages of etcd's JSON streams that wait to be encoded."""
        front_ends = sum(pool.total for pool in (self.requests, self.responses, self.watches, self.gateway))
        room = account.total - front_ends - BASE_RESULTS_BYTES
        self.connections = shared(min(room, limits.CONNECTIONS_MAX * TLS_CONNECTION_BYTES), 4)
        """What each client connection takes, however idle it is."""
        self.open_watches = shared(12 * MIB + 21 * percent, 16)
        """What each watch takes while it is open, whether or not it has changes."""
        self.leases = shared(8 * MIB + 20 * percent, 16)
        """The timers of the replicas' leases."""
        self.stored_results = shared(BASE_RESULTS_BYTES + 15 * percent, 16)
        """What the replicas keep for retries."""
        self.entries = shared(BATCH_COPIES * self.batch_bytes_max, 16)
        """Log entries that wait for the disk, or to be applied."""
        self.tls_buffers = shared(6 * percent, 16)
        """What idle HTTP/1.1 connections keep of large messages."""
        self.lasting_tls = TlsBuffers(shared(6 * percent, 16), self._is_short)
        """Likewise for the other client connections."""
        self.stalled = StalledReaders()  # those that hold a part of `responses`
        self.reads = WaitingReads(self.responses, self.stalled, self.response_bytes_max)
        self._entries = Hold(self.entries, "")

    def _is_short(self, uncounted: int) -> bool:
        account = self.account
        return account.used + uncounted > account.total or (self.anonymous_bytes() or 0) > SHORT_PART * self.budget

    def connections_max(self, *, tls: bool) -> int:
        return min(limits.CONNECTIONS_MAX, self.connections.total // connection_bytes(tls=tls))

    def count_entries(self, *, unwritten: int, unapplied: int) -> None:
        """Entries cannot be refused. Instead, the node tells its leaders `batch_room`."""
        self._entries.resize(min(UNWRITTEN_COPIES * unwritten + unapplied, self.entries.total))
        if self.entries.used > self.entries.floor:
            self.entries.settle()

    @property
    def batch_room(self) -> int:
        """The part of `batch_bytes_max` for which there is memory now."""
        return self.entries.available // BATCH_COPIES

    @property
    def results_room(self) -> int:
        """Old results can be dropped, so they leave an eighth of what they could take, and give way as that is used."""
        pool = self.stored_results
        return min(pool.total, max(pool.floor, 7 * self.account.left_for(pool) // 8))

    @property
    def pools(self) -> dict[str, Pool]:
        assert self.requests.reserve is not None
        return {
            "requests": self.requests,
            "renewals": self.requests.reserve,
            "writes": self.writes,
            "responses": self.responses,
            "watches": self.watches,
            "gateway": self.gateway,
            "open_watches": self.open_watches,
            "leases": self.leases,
            "stored_results": self.stored_results,
            "entries": self.entries,
            "connections": self.connections,
            "tls_buffers": self.tls_buffers,
            "lasting_tls": self.lasting_tls.pool,
        }

    def describe(self) -> documents.MemoryUse:
        pools: dict[str, documents.PoolUse] = {
            name: {
                "used_bytes": pool.used,
                "size_bytes": pool.total,
                "available_bytes": pool.available,
                "shed": pool.shed,
            }
            for name, pool in self.pools.items()
        }
        return {"budget_bytes": self.budget, "used_bytes": self.anonymous_bytes(), "pools": pools}
