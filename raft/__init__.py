"""A pure Raft implementation. A *driver* provides I/O, clocks and threads, and follows this contract.

A `RawNode` is one replica of one group. The driver calls `step` for incoming messages, `tick` at most once per
`tick_ms`, `propose`, `read_index` and so on. These only change memory. Once per iteration, if `has_ready()`, the driver
calls `ready()` and processes the result:

1. Send `ready.messages`. They do not depend on unsynced state, so this can overlap step 2.
2. If `ready.ack` is set, add the writes to ONE ordered queue per replica. Install `snapshot`, which restarts the log.
   Store `entries`, truncating from entries[0].index, in one transaction with `hard_state`. If all three are empty, the
   ack still waits for earlier Readys. Once durable, send `after_append`, call `on_durable(ready.ack)` in Ready order,
   and check `has_ready` again.
3. Apply `ready.committed` in order, then call `applied_to(index)`. For a CONF_CHANGE entry, call
   `apply_conf_change(decode_change(entry.data))` unless the driver rejects the change. This may run ahead of step 2,
   but a snapshot must be installed after the entries of earlier Readys and before those of later ones.
4. Serve `ready.read_states` once `applied` reaches their index.
5. If `ready.role_changed`, check `role`, `term` and `leader_id`. The driver must resolve reads and proposals left from
   older terms.

For a leader lease read, require `lease_valid()` on arrival and record `commit` and `term`. Wait until `applied` reaches
that commit, and read the value. *Then* check the term and `lease_valid()` again with a fresh clock, falling back to
`read_index`. Without the wait or the second check, a slow apply or a pause could make the read stale.

Further rules for the driver:

- `propose_conf_change` encodes its ConfChange with `encode_change`; `decode_change` reverses that.
- The next Ready may be taken before earlier ones are durable.
- Messages may be lost, duplicated or reordered, and are never self-addressed. `after_append` requires an ack.
- After a crash, rebuild the RawNode from the durable log, the hard state, and `applied` with the membership at that
  index. `applied` must not exceed the durable log. The stored commit index may lag, since it is written only with other
  state or on `store_commit`; entries are returned for applying again once it catches up.
- No entry holds the initial membership. Bootstrap a group as if from a snapshot at an index >= 1. Replicas added later
  then need a snapshot; with a complete log they would never learn the initial members.
- SNAPSHOT messages carry only the position. Transfer the data separately, then step the message on the receiver. Always
  call `report_snapshot` on the sender, even after a failure.
- With `late_commits`, the commit index waits for the next append or heartbeat. Call `tell_commit` to broadcast it when
  something waits for followers to apply.
- After `defer_followers`, only the fastest quorum is sent each entry at once (raft/deferral). If one of its members
  stalls, commits wait for up to two ticks, unless the driver calls `resume_followers` sooner.
- A driver of many groups can bound their entries in flight together, with `gate_batches` (raft/gate). After each
  refusal it must eventually call `release_batches`.
- With `shared_rounds`, read rounds collect support epochs (raft/support), which let `shared_read_index` skip later
  rounds. Keep one Support per peer node, call `offer_support` before stepping such a heartbeat, and call
  `withdraw_support` when a replica stops.
- Call `report_unreachable` when a send fails, and `leader_gone` when the leader's process has died. Call
  `report_delayed`, for a bounded time, while a slow link holds up a peer's messages.
- Build a replica that lost log records with `campaign_barred` at every start until it recovers. It responds with
  `lost`, so the leader resends acknowledged entries. Request a read index after startup, and call `unbar` once `commit`
  and `durable_index` reach it in the same term. Never step messages from an earlier process of that replica
  (connections carry a boot id): they could acknowledge lost entries.
- `step` raises LogLost when a message proves such a loss, as after a restore from an older copy. Call `bar`, persist
  that the replica is barred, call `report_loss`, and continue as above.
- `step` raises LogDiverged when a leader contradicts committed entries, as after a majority was restored from older
  copies. Keep the replica running: the majority may be on its side. If it stays `diverged` while the group commits
  without it, save its data and replace it. Set `Config.term_skip` at each restart, or such logs may seem to match.
- An idle group may `sleep`, and needs no ticks while `asleep`. Monitor nodes instead. Call `leader_gone` if the
  leader's node dies or restarts, and `leader_silent` if it is silent for an election timeout. Call `wake` on a leader
  if the responsive nodes lack a quorum or a node returns; this also wakes members that were `absent`, which `sleep`
  does not wait for. Use `calls_to_wake` when stopping a leader whose node keeps running.
- Errors from raft.errors are raised before any change. An AssertionError is a broken invariant: stop.

A proposal has succeeded only when its (term, index) is returned as committed; another term at that index means that it
never will. A read is confirmed only by its ReadState.

Read first: types, tests/raft/data/single_node.txt, raw_node, core, step, then election, follower, leader and
hibernation. The other modules are their data structures.

Before changing when a message is sent (`send` or `send_durable`), read the invariants of core and election, and run the
simulation. Changes to the confchange encoding must keep old logs readable.
"""

from raft.confchange import decode_change, encode_change, is_joint
from raft.config import Config
from raft.errors import (
    ConfChangeRefused,
    LogCompacted,
    LogDiverged,
    LogLost,
    LogUnavailable,
    NotLeader,
    ProposalDropped,
    RaftError,
    StepRefused,
    TransferInProgress,
    UncommittedLimit,
)
from raft.progress import ProgressState
from raft.raw_node import RawNode
from raft.status import PeerStatus, Status
from raft.storage import LogReader, MemoryLog
from raft.types import (
    NO_REPLICA,
    AppendAck,
    ConfChange,
    ConfChangeKind,
    ConfChangeSingle,
    ConfState,
    ConfTransition,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    ReadState,
    Ready,
    Role,
    SnapshotMeta,
)

__all__ = [
    "NO_REPLICA",
    "AppendAck",
    "ConfChange",
    "ConfChangeKind",
    "ConfChangeRefused",
    "ConfChangeSingle",
    "ConfState",
    "ConfTransition",
    "Config",
    "Entry",
    "EntryKind",
    "HardState",
    "LogCompacted",
    "LogDiverged",
    "LogLost",
    "LogReader",
    "LogUnavailable",
    "MemoryLog",
    "Message",
    "MessageType",
    "NotLeader",
    "PeerStatus",
    "ProgressState",
    "ProposalDropped",
    "RaftError",
    "RawNode",
    "ReadState",
    "Ready",
    "Role",
    "SnapshotMeta",
    "Status",
    "StepRefused",
    "TransferInProgress",
    "UncommittedLimit",
    "decode_change",
    "encode_change",
    "is_joint",
]
