"""The store's limits and their reasons. HARD limits are part of the disk and wire formats; SOFT ones can be tuned.

Invariant: the relations asserted at the end of this module always hold.
"""

from dataclasses import dataclass, replace
from functools import lru_cache

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

# HARD: changing one breaks existing data or clients.
KEY_BYTES_MAX = 480  # LMDB allows 511 bytes, less the keyspace number, a prefix and 26 spare bytes
LONG_KEY_BYTES_MAX = 4 * KIB  # in a keyspace created with long keys; split keys stay within KEY_BYTES_MAX
KEYSPACE_PREFIX_BYTES = 4
TTL_MS_MAX = 10 * 365 * 86_400_000
SESSION_BYTES = 16
STREAM_PROTOCOL = 1  # of the client stream
PEER_PROTOCOL = 1  # between nodes
REVISION_RESTORED_MAX = (1 << 53) - 1  # the largest integer that a JSON number holds exactly
TXN_VISITED_KEYS_MAX = 25_000  # read by a transaction in one shard; like the next three, it decides results in apply
TXN_VISITED_BYTES_MAX = 64 * MIB
PREPARED_BYTES_MAX = 8 * MIB  # locks, pending writes and commit records per shard; a merge can double it
PREPARED_ATTEMPTS_MAX = 1_024  # transactions that hold locks in one shard
FACTOR_PREFIX = "replication_factor/"  # with a keyspace, it names the setting that overrides the cluster's factor
ARCHIVE_LOCATION_CHARS_MAX = 256  # in a follower's report to the cluster
ARCHIVE_REPORT_SECONDS_MAX = 10**9  # its interval, and the age of a cut

# SOFT: best kept equal on all nodes, but differences are safe.
VALUE_BYTES_MAX = 1 * MIB  # one value must not stall the loop: 1 MiB takes about 1 ms to copy, check and write
# An etcd keyspace's max_request_bytes and max_txn_ops. Only the node that receives a request checks them, never apply.
ETCD_REQUEST_BYTES_MIN = 1 * KIB
ETCD_REQUEST_BYTES_DEFAULT = 3 * MIB // 2  # etcd's
ETCD_REQUEST_BYTES_MAX = 3 * MIB  # the largest stored value; its frame fits REQUEST_BYTES_MAX and the smallest pools
ETCD_TXN_OPERATIONS_DEFAULT = 128  # etcd's
ETCD_TXN_OPERATIONS_MAX = 1_024  # a branch is applied in one step, so it may be no longer than an entry
REQUEST_BYTES_MAX = 4 * MIB  # one HTTP body or stream message
STREAM_REPLY_BYTES_MAX = 16 * MIB  # one stream message to a client
BATCH_OPERATIONS_MAX = 1_000  # one atomic batch
FRAME_OPERATIONS_MAX = 1_024  # operations of one stream frame: bounds the time of one synchronous step
SCAN_KEYS_MAX = 1_000
SCAN_BYTES_MAX = 1 * MIB
DELETE_RANGE_KEYS_MAX = 1_000
KEY_GROUP_REPORTED_BYTES = 64 * MIB  # key groups cannot be split, so they are reported from this size
RESTORE_RECORDS_MAX = 1_000  # per Restore command
TXN_OPERATIONS_MAX = 1_000  # per branch
TXN_READ_KEYS_MAX = 10_000  # keys in all conditions together
HISTORY_SECONDS_DEFAULT = 600
HISTORY_BYTES_DEFAULT = 128 * MIB  # per shard
ETCD_HISTORY_BYTES_DEFAULT = 2 * GIB  # etcd's default quota, which includes its history
POSITION_PIECES_MAX = 16_384  # key ranges in one position or resume token

COST_BYTES = 4 * KIB  # this many bytes of a request cost as much as one key; see operations/traits.py
SMALL_BYTES = 8 * KIB  # a larger request is bulk work; see pool.py
SMALL_FRAME_OPERATIONS = 16  # under a rate limit, a frame with more is bulk work
FRAME_COST_MAX = 2_048  # of a frame of several mutations, without the term for bytes; then TOO_LARGE
ENTRY_BYTES_MAX = 1 * MIB  # staged commands are packed into entries of about this size
ENTRY_OPERATIONS_MAX = 1_024  # by cost: an entry's changes are made in one step, at 1 to 50 us per key
APPLIED_PER_ITERATION_MAX = 1_024  # operations or changed keys; further entries wait for the next iteration
SLICE_SECONDS = 0.001  # one step of a long job; see long_work.py
APPLY_SECONDS_MAX = 0.01  # for applying small entries in one iteration; cold keys may need disk reads
STAGED_BYTES_MAX = 48 * MIB  # of a replica's queued writes; less than the next, which would refuse renewals too
UNCOMMITTED_BYTES_MAX = 64 * MIB  # proposed but uncommitted, per replica; then OVERLOADED
LOCK_WAIT_MS = 1_000  # how long a replica holds a frame that met a lock; then the caller retries
LOCK_WAIT_MIXED_MS = 50  # the same if other operations of the frame already have results
OUTCOMES_AHEAD_MAX = 10_000  # per shard: outcomes of two-phase commits that clock skew has dated in its future
OUTCOME_AHEAD_MS = 1_000  # within less skew than this, a shard cannot apply that many
LOCK_WAITERS_MAX = 1_024  # frames per replica
PENDING_READS_MAX = 100_000  # reads waiting for a read index, per replica
MEMTABLE_COMMANDS_MAX = 800_000
# A small memory budget lowers the next five, LOG_CACHE_BYTES and JOURNAL_BYTES_MAX; see memory.py.
MEMTABLE_BYTES_MAX = 192 * MIB  # applied but unflushed, per node; then OVERLOADED
RECORD_CACHE_BYTES = 64 * MIB  # recently read records, per node
UNAPPLIED_BYTES_MAX = 16 * MIB  # committed entries that are loaded and wait to be applied, per replica
ETCD_RESPONSE_BYTES_MAX = 256 * MIB  # of a Range
ETCD_EVENTS_BYTES_MAX = 64 * MIB  # of one revision, for a watch that takes no fragments
SESSION_ANSWERS_MAX = 200_000  # stored results per shard; evicting the oldest raises the session floor
SESSION_WINDOW_MS = 600_000  # how long results are kept, and the maximum age of issued_at
STAMP_AHEAD_MS_MAX = 5_000  # how far in the future a mutation may have been issued

LOG_KEEP_BYTES = 64 * MIB  # log retained before the flushed index for slow followers, per replica
COMMIT_LAG_ENTRIES_MAX = 64  # entries between commit-index-only writes, which are costly with many shards
LOG_CACHE_BYTES = 16 * MIB  # recent entries in memory, divided among the replicas that are being written
JOURNAL_STORE_BYTES = 8 * MIB  # journal size that triggers a transfer to LMDB
JOURNAL_BYTES_MAX = 64 * MIB  # journal data not yet in LMDB; further writes wait
SNAPSHOT_CHUNK_BYTES = 256 * KIB
SNAPSHOT_LOG_KEEP_BYTES = 256 * MIB  # a snapshot is abandoned if it pins more log than this and than the data size
WITNESS_LOG_BYTES_MAX = 1_024 * MIB  # a witness cannot compact its log; beyond this it stops voting
SNAPSHOT_SECONDS_MAX = 600
SNAPSHOT_BYTES_PER_SECOND_MIN = 1 * MIB  # a Raft snapshot gets another second for this much data
SNAPSHOT_BYTES_PER_SECOND = 64 * MIB

PEER_MESSAGE_BYTES_MAX = 16 * MIB  # one WebSocket message between nodes
PEER_QUEUE_BYTES_MAX = 32 * MIB  # per peer; further Raft messages are dropped, and Raft resends them
CLIENT_OUT_BYTES_MAX = 32 * MIB  # unsent replies per client; then the node stops reading its requests
CLIENT_FRAMES_MAX = 4_096  # unanswered requests per stream
CONNECTIONS_MAX = 10_000
HEADER_SECONDS_MAX = 10.0  # time for a new connection to send its request headers

DEADLINE_MS_DEFAULT = 5_000
DEAD_AFTER_SECONDS = 300  # a node that is down for longer is replaced; shorter outages are cheaper to wait out
DEADLINE_MS_MAX = 60_000
ROUTES_WAIT_MS_MAX = 30_000  # long-poll limit for route changes; proxies often time out after a minute

DISK_RESERVE_BYTES = 256 * MIB  # ballast file, released so that compaction can run on a full disk
DEFRAG_SECONDS_MAX = 3_600  # how long a caller waits for the defragmentation of one node
LMDB_MAP_BYTES = 256 * GIB  # sparse; only address space


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Client-visible limits, served at GET /v1/limits and in the stream's Welcome."""

    key_bytes_max: int = KEY_BYTES_MAX
    value_bytes_max: int = VALUE_BYTES_MAX
    request_bytes_max: int = REQUEST_BYTES_MAX
    batch_operations_max: int = BATCH_OPERATIONS_MAX
    frame_operations_max: int = FRAME_OPERATIONS_MAX
    scan_keys_max: int = SCAN_KEYS_MAX
    scan_bytes_max: int = SCAN_BYTES_MAX
    delete_range_keys_max: int = DELETE_RANGE_KEYS_MAX
    deadline_ms_max: int = DEADLINE_MS_MAX
    session_window_ms: int = SESSION_WINDOW_MS

    def __post_init__(self) -> None:
        assert 0 < self.value_bytes_max <= self.request_bytes_max - 64 * KIB
        assert self.request_bytes_max <= PEER_MESSAGE_BYTES_MAX // 2

    def raised_to(self, value_bytes: int) -> Limits:
        """The limits of a keyspace that allows values of this size, whatever the node's own limit."""
        return _with_values(self, value_bytes) if value_bytes > self.value_bytes_max else self


@lru_cache(maxsize=64)
def _with_values(limits: Limits, value_bytes: int) -> Limits:
    return replace(limits, value_bytes_max=value_bytes)


assert KEY_BYTES_MAX + KEYSPACE_PREFIX_BYTES + 1 <= 511
assert SCAN_BYTES_MAX + ETCD_REQUEST_BYTES_MAX < STREAM_REPLY_BYTES_MAX
assert ETCD_REQUEST_BYTES_MAX + MIB <= REQUEST_BYTES_MAX
assert ETCD_TXN_OPERATIONS_MAX <= ENTRY_OPERATIONS_MAX
assert ENTRY_BYTES_MAX <= UNCOMMITTED_BYTES_MAX // 4
assert LOG_CACHE_BYTES <= LOG_KEEP_BYTES
assert FRAME_OPERATIONS_MAX <= ENTRY_OPERATIONS_MAX
