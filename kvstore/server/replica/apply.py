"""Applies a replica's committed entries to its shard and answers the writes proposed here.

Small entries are applied at once, up to a bound for each iteration. A large one takes the scheduler's time, in several
steps: most of its cost is reading the records that it replaces, so those are loaded into the cache first.

Invariant: only an entry's last step changes the shard, so no read, flush or snapshot can see a part of the entry.
Invariant: entries are applied once, in order; `state.applied_index` and Raft's `applied` advance together,
           except in a witness.
Invariant: the commit index is persisted soon after a membership change, split or merge step is applied. Recovery from
           a lost majority (kvstore/server/recovery) truncates a log at such an entry unless it is known to be
           committed.
Invariant: an entry that was proposed here over DELAY_MS ago begins no new wait for a slice, however large it is.
Invariant: a follower applies no writes while the memory tables are full. Its log still grows, on disk.
Invariant: an entry that meets a damaged record stops the replica, unless it is the shard's only copy (losses.py).
Invariant: an assertion that fails here stops only this replica. It would recur on every node at every restart.
"""

import logging
from collections.abc import Callable

from kvstore.base.clock import Clock
from kvstore.base.errors import DamagedRecord
from kvstore.base.limits import APPLIED_PER_ITERATION_MAX, APPLY_SECONDS_MAX, COST_BYTES, KIB
from kvstore.operations import Failure, Result
from kvstore.server.replica import large_results, read_path
from kvstore.server.replica.admission import DELAY_MS
from kvstore.server.replica.loading import Loading
from kvstore.server.replica.losses import OutcomeUnknown, Postponed
from kvstore.server.replica.membership import ConfContext, changed_descriptor, decode_context
from kvstore.server.replica.merges import HandOver, apply_merge_step
from kvstore.server.replica.proposals import ProposedEntry
from kvstore.server.replica.replica import Replica
from kvstore.server.replica.requests import RELEASED, WriteRequest
from kvstore.server.replica.splits import PendingChild, apply_split
from kvstore.server.resources.pool import BULK, SMALL
from kvstore.server.state.apply import STALE_ROUTE
from kvstore.server.state.command import AdminCommand, Decoded, DecodedWrite, Split, decode_entry
from kvstore.server.state.deletion import DELETING
from kvstore.server.state.exactly_once import SESSION_EXPIRED
from kvstore.server.state.shard import ShardState
from kvstore.wire.stream import Results
from raft import ConfChange, Entry, EntryKind, Ready, decode_change

logger = logging.getLogger(__name__)

LARGE_ENTRY_BYTES = 16 * KIB
_CONF_CHANGE = EntryKind.CONF_CHANGE  # looking up an enum member costs as much as a call


class Applier:
    """Owned by MultiRaft, which supplies merge sources, creates the children of splits and hashes at empty entries."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._until = 0.0
        self.left = 0  # operations or changed keys, in this iteration
        self.hand_over: HandOver = lambda target, commit, index: None
        self.on_empty_entry: Callable[[Replica, int], None] = lambda replica, index: None  # before the next is applied
        self.pending_children: list[PendingChild] = []  # in apply order

    def begin_iteration(self, now: float) -> None:
        self.left, self._until = APPLIED_PER_ITERATION_MAX, now + APPLY_SECONDS_MAX

    def may_apply(self) -> bool:
        """Whether this iteration's bound allows another entry."""
        return self.left > 0 and self._clock.perf() <= self._until

    def apply(self, replica: Replica, ready: Ready) -> None:
        """Process a Ready's role change, read states and committed entries."""
        if ready.role_changed:
            replica.on_role_change()
        replica.apply_queue.entries += ready.committed
        if ready.read_states:
            read_path.on_read_states(replica, ready.read_states, replica.environment.slow.iteration_ms)
        self.apply_committed(replica)

    def apply_committed(self, replica: Replica, *, in_slice: bool = False) -> None:
        """Apply entries until the time is used up or a merge has to wait for its source, then serve reads.

        `in_slice`: the scheduler has allowed one step of a large entry.
        """
        if replica.failed:
            _pass_over(replica)
            return
        committed, environment, held = replica.apply_queue.entries, replica.environment, False
        work = environment.long_work.apply
        try:
            while committed:
                entry, state = committed[0], replica.state
                deleting = state is not None and state.deletion is not None
                large = deleting or len(entry.data) > LARGE_ENTRY_BYTES  # a delete's entries are short but slow
                if large and not (in_slice or work.is_free or _is_overdue(replica, entry)):
                    environment.work.large_entries[replica.group] = None
                    break
                if not in_slice and not self.may_apply():
                    environment.work.behind[replica.group] = None
                    break
                full = environment.memtable_is_full(BULK if large else SMALL)
                if full and _awaits_flush(replica, entry, deleting=deleting):
                    break
                began, in_slice = self._clock.perf() if large else 0.0, False
                is_loading = large and _load_more(replica, entry)
                held = not is_loading and not self._apply_entry(replica, entry)
                if large:
                    work.spend(began)
                if held:
                    break
                if is_loading:
                    continue
                replica.raw.applied_to(committed.popleft().index)
                if replica.lock_waits.waiters or (state is not None and state.locks.size):
                    read_path.follow_locks(replica)
        except Postponed:
            environment.work.unflushed[replica.group] = None
        except OutcomeUnknown as error:
            replica.stop_for_rebuild(error.reason, witness=True)
            return
        except (AssertionError, DamagedRecord) as error:
            applied = replica.state.applied_index if replica.state else 0
            logger.exception("group %d: apply failed after index %d; stopping the replica", replica.group, applied)
            if isinstance(error, DamagedRecord):
                replica.mark_corrupt(error)
            else:
                replica.fail(f"apply failed after index {applied}: {error!r}")
            return
        replica.apply_queue.note_held(held)
        if replica.reads.confirmed:
            read_path.serve_confirmed(replica)

    def _apply_entry(self, replica: Replica, entry: Entry) -> bool:
        """Return False if the entry has to wait for a merge source."""
        state, queue = replica.state, replica.apply_queue
        loading, queue.loading = queue.loading, None
        if state is None:
            return True  # the pending snapshot covers this entry
        if entry.index <= state.applied_index:
            # A snapshot covers this entry, but Raft kept its matching log and still needs the configuration.
            if entry.kind == _CONF_CHANGE:
                replica.raw.apply_conf_change(decode_change(entry.data))
            return True
        if entry.kind == _CONF_CHANGE:
            self._apply_conf_change(replica, entry)
            return True
        proposals = replica.proposals
        own = proposals.take(index=entry.index, term=entry.term) if proposals.proposed else None
        if not entry.data:
            state.apply_empty(entry.index, entry.term)
            self.on_empty_entry(replica, entry.index)
            return True
        stamp, admin, writes = loading.decoded if loading and loading.entry is entry else _decoded(entry, own)
        if admin is not None:
            return self._apply_admin(replica, entry, stamp, admin, own)
        self._apply_writes(replica, state, entry, stamp, writes, own)
        return True

    def _apply_admin(
        self, replica: Replica, entry: Entry, stamp: int, admin: AdminCommand, own: ProposedEntry | None
    ) -> bool:
        if isinstance(admin, Split):
            apply_split(replica, entry, stamp, admin, own, self.pending_children, self.may_apply)
        elif not apply_merge_step(replica, entry, stamp, admin, own, self.hand_over):
            if own is not None:
                replica.proposals.put_back(own)
            return False
        replica.raw.store_commit()
        return True

    def _apply_writes(
        self,
        replica: Replica,
        state: ShardState,
        entry: Entry,
        stamp: int,
        writes: list[DecodedWrite],
        own: ProposedEntry | None,
    ) -> None:
        environment, releases, deletion = replica.environment, state.locks.releases, state.deletion
        epoch = state.site_epoch
        began_ms = environment.clock.boot_ms() if own is not None and _is_heavy(own, state) else None
        try:
            if replica.log.identity.losses and replica.losses.affects(entry.index):
                answers = replica.losses.apply(state, entry, stamp, writes, replica.report_damage, is_new=bool(own))
            else:
                try:
                    answers = state.apply_entry(entry.index, entry.term, stamp, writes)
                except DamagedRecord as error:
                    replica.losses.require_only_copy(state, error)
                    answers = replica.losses.apply(state, entry, stamp, writes, replica.report_damage, is_new=bool(own))
        except BaseException:
            if own is not None:
                replica.proposals.put_back(own)  # for the next attempt, or to report an unknown outcome
            raise
        replica.stamps.on_applied(state.stamp, environment.slow.iteration_ms, state.corrected.stamp)
        if not replica.stamps.is_bounded:
            replica.confirm_stamp(entry.index)
        environment.work.upkeep_wanted[replica.group] = None
        timers, lease_timers = state.timers, state.leases.timers
        if state.site_epoch != epoch and not state.is_passive:  # its timers have stood still
            replica.count_anew(state)
            replica.note_backlog()
        if timers.changed or timers.measured:
            countdown = replica.countdown
            if countdown.lacks_downtime and entry.index > replica.replays_until and entry.term == replica.raw.term:
                countdown.follow_leader(replica.log.known_at(entry.index))
            else:
                countdown.follow(replica.log.known_at(entry.index))
        if lease_timers.changed or lease_timers.measured:
            replica.lease_clock.follow(leads=own is not None)
        operations, changes = 0, state.changes
        for results in answers:
            operations += len(results)
        environment.metrics.applies += operations
        self.left -= operations if operations > changes else changes
        if state.read_bytes >= large_results.READ_MUCH_BYTES:
            replica.large_results.expect_more()
            self.left -= state.read_bytes // COST_BYTES  # so that the replies can leave first
        if began_ms is not None:
            now_ms = environment.clock.boot_ms()
            replica.proposals.backlog.on_heavy_applied(now_ms - began_ms, now_ms)
        if own is not None:
            _account(replica, state, own)
            _answer(replica, state, own.requests, answers, releases)
            if state.deletion is not None and replica.is_leader:
                replica.maintainer.continue_delete(state)
        if deletion is not None and (state.deletion is None or state.deletion.revision != deletion.revision):
            replica.lock_waits.answer_deleters(state)
            environment.flush_wanted = True  # until then, every scan of the range has to skip its tombstones

    def _apply_conf_change(self, replica: Replica, entry: Entry) -> None:
        state = replica.state
        assert state is not None
        replica.proposals.take(index=entry.index, term=entry.term)
        change, context = _change_in(entry)
        conf_state = replica.raw.apply_conf_change(change)
        descriptor = changed_descriptor(state.descriptor, conf_state, context)
        state.apply_conf_change(entry.index, entry.term, conf_state, descriptor)
        replica.learn_membership()
        replica.raw.store_commit()
        logger.info("group %d: configuration changed at index %d: %s", replica.group, entry.index, conf_state)


def _decoded(entry: Entry, own: ProposedEntry | None) -> Decoded:
    if own is None:
        return decode_entry(entry.data)
    return own.stamp, own.admin, [request.write for request in own.requests]


def _is_overdue(replica: Replica, entry: Entry) -> bool:
    """Whether a large entry has waited so long since its proposal here that it must not wait for a slice as well.

    Lease renewals cannot pass it. An overloaded node has only a few slices a second, and each applies no more than the
    entries that Raft has handed over, so the queue would outlast short leases.
    """
    own = replica.proposals.peek(index=entry.index, term=entry.term)
    return own is not None and replica.environment.slow.iteration_ms - own.proposed_ms > DELAY_MS


def _load_more(replica: Replica, entry: Entry) -> bool:
    """Run a step that prepares a large entry. Returns False if the entry is ready for its last step."""
    state, queue = replica.state, replica.apply_queue
    if queue.loading is None or queue.loading.entry is not entry:
        if state is None or entry.index <= state.applied_index or entry.kind == _CONF_CHANGE or not entry.data:
            return False
        decoded = _decoded(entry, replica.proposals.peek(index=entry.index, term=entry.term))
        queue.loading = Loading(entry, decoded, state.descriptor, replica.environment.state_store)
    return queue.loading.step()


def _change_in(entry: Entry) -> tuple[ConfChange, ConfContext]:
    try:
        change = decode_change(entry.data)
    except ValueError as error:
        raise DamagedRecord(str(error)) from None
    return change, decode_context(change.context)


def _pass_over(replica: Replica) -> None:
    """Discard a stopped replica's committed entries. A witness must still know the voters to take part in elections."""
    committed = replica.apply_queue.entries
    while committed and replica.witness:
        entry = committed.popleft()
        if entry.kind == _CONF_CHANGE:
            try:
                change, context = _change_in(entry)
            except DamagedRecord as error:
                replica.mark_corrupt(error, in_log=True)
                return
            replica.raw.apply_conf_change(change)
            replica.learn_nodes(context.nodes)
            replica.raw.store_commit()
        replica.raw.applied_to(entry.index)
    committed.clear()


def _awaits_flush(replica: Replica, entry: Entry, *, deleting: bool) -> bool:
    """Whether an entry has to wait for room in the full memory tables.

    Those that this replica proposed were admitted and may be renewals, so they pass. The steps of a large delete do
    not, because they are much smaller than their effect.
    """
    proposed = replica.proposals.proposed
    if not entry.data or entry.kind == _CONF_CHANGE or (proposed and proposed[0].index == entry.index and not deleting):
        return False
    replica.environment.work.unflushed[replica.group] = None
    return True


def _is_heavy(own: ProposedEntry, state: ShardState) -> bool:
    """A costly request has an entry of its own. A revocation costs little until it is applied, and so may not."""
    return own.requests[0].is_heavy or (state.leases.has_keys and any([one.is_heavy for one in own.requests]))


def _account(replica: Replica, state: ShardState, own: ProposedEntry) -> None:
    """Report an applied proposal to metrics, the slow log, admission control and the key sample."""
    environment = replica.environment
    metrics, slow = environment.metrics, environment.slow
    seconds = environment.clock.perf() - own.proposed_at
    metrics.commit_seconds.observe(seconds)
    if state.timers.serial or state.leases.expired:
        metrics.keys_expired += state.expired
        metrics.leases_expired += state.leases.expired
    began_ms, now_ms = own.arrived_ms, slow.iteration_ms
    if now_ms - began_ms + 1_000 * seconds + 1 >= slow.threshold_ms:  # an upper bound, which saves reading the clock
        slow.on_write(replica.group, own)
    replica.proposals.backlog.admission.on_done(own.cost, waited_ms=now_ms - began_ms, now_ms=now_ms)
    sample = replica.splits.key_sample
    if sample.is_due(own.operations):
        sample.take(request.write.operations for request in own.requests)


def _answer(
    replica: Replica, state: ShardState, requests: list[WriteRequest], answers: list[list[Result]], releases: int
) -> None:
    """Answer the requests of an applied entry. `releases` is the lock table's count before the entry."""
    stamp, locks = state.stamp, state.locks
    for at, request in enumerate(requests):
        results, stale = answers[at], 0
        for result in results:
            if type(result) is Failure:
                stale += result is STALE_ROUTE
                replica.environment.metrics.sessions_expired += result == SESSION_EXPIRED
        if request.reply is None:  # expired, or already refused by a split
            pass
        elif stale and stale == len(results):
            request.answer(replica.refuse_route(request.frame_id, request.write.operations))
        elif locks.parts or locks.releases != releases:
            if DELETING in results:
                replica.lock_waits.await_delete(request)
            else:
                replica.lock_waits.answer(request, Results(request.frame_id, stamp, results), state.deletion)
        else:
            request.answer(Results(request.frame_id, stamp, results))
        request.write = RELEASED
