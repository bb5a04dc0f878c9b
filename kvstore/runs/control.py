"""Starts, replaces, signals, cancels, retries and deletes runs.

Invariant: each write is conditional on the record from which it was planned.
Invariant: an unknown outcome reaches the caller, who may repeat the call with the same run id and signal id.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress

from msgspec.structs import replace

from kvstore.base.errors import KVError, TooLarge, Unavailable
from kvstore.operations import Compare, Delete, DeleteRange, Found, Get, Put, TxnDone, TxnOperation
from kvstore.runs import inputs
from kvstore.runs.errors import RunConflict, UnreadableRecord
from kvstore.runs.gates import free_slot, move_ticket
from kvstore.runs.generations import Seen
from kvstore.runs.keys import RunKeys, escape_name, prefix_end
from kvstore.runs.limits import PAYLOAD_BYTES_MAX, SIGNAL_BYTES_MAX, SIGNALS_MAX
from kvstore.runs.records import FINISHED, Failure, Message, Refusal, Run, Status, decode, encode
from kvstore.runs.retry import plan_retry
from kvstore.runs.store import Attempt, Store, existing, find, require, same
from kvstore.runs.transitions import (
    Stored,
    Transition,
    create,
    deliver,
    index_keys,
    move,
    stored_keys,
    unchanged,
    wake,
    with_status,
)

ATTEMPTS_MAX = 100
UNSTARTED_RETENTION_MS = 7 * 86_400_000  # only workers know a workflow's own retention
FORCED = "force"  # the id of a request to cancel that gives up the code, its steps and its children

Check = Callable[[Run], object]  # raises to refuse the record on which a change would be conditional


def only(created_at: int | None) -> Check:
    """Refuses a run that has replaced the one that the caller means."""
    return lambda run: same(run, created_at)


async def start(store: Store, run: Run, arguments: bytes, *, reuse_id: bool = False) -> tuple[Run, bool]:
    """Return the run, and whether it is new. Raises RunConflict if its id was used for another workflow or input."""
    done = await try_start(store, run, arguments)
    if reuse_id:
        run, done = await reuse(store, run, arguments, done)
    return started(run, arguments, done, inputs.differ_without_hints), done.failed is None


async def try_start(store: Store, run: Run, arguments: bytes, *reads: Get) -> TxnDone:
    """Pass the outcome to `started`. If the run is new, the last results are those of `reads`."""
    check_input(arguments)
    plan = create(run, arguments)
    return await store.txn(plan.conditions, [*plan.then, *reads], [Get(0, key) for key in inputs.keys_to_read(run.id)])


async def reuse(store: Store, run: Run, arguments: bytes, done: TxnDone) -> tuple[Run, TxnDone]:
    """Follows `try_start`, and replaces the run that has the id if that has finished. Pass the outcome to `started`."""
    for _ in _attempts(run.id):
        if done.failed is None:
            break
        found = done.results[0]
        assert isinstance(found, Found)
        old = Stored.of(found.value)
        if old.run.nonce == run.nonce:  # a call never replaces its own run
            break
        if old.run.status not in FINISHED:
            check_not_cancelled(run.id, await store.get_record(RunKeys(run.id).cancel))
            break
        if await _replace(store, old, run, create(new := succeeding(old.run, run), arguments)):
            return new, TxnDone(None, [])
        done = await try_start(store, run, arguments)
    return run, done


def start_writes(
    record: bytes | None, new: Callable[[], Run], arguments: bytes, *, reuse_id: bool
) -> tuple[Run | None, list[TxnOperation]]:
    """The run, and what starts it in a transaction that has read the id's `record`. Neither if the id is in use."""
    if record is None:
        return (run := new()), create(run, arguments).then
    if not reuse_id or (old := Stored.of(record).run).status not in FINISHED:
        return None, []
    return (run := succeeding(old, new())), [*removal(old), *create(run, arguments).then]


def check_not_cancelled(run_id: str, request: object) -> None:
    """For a start with `reuse_id` that meets an unfinished run. Joining one that is cancelled would drop the start."""
    if request is not None:
        raise RunConflict(f"run {run_id!r} is being cancelled: wait until it has finished, and start again")


def succeeding(old: Run, new: Run) -> Run:
    """Readers tell the runs of one id apart by their times of creation, since each generation has its own nonce."""
    if 0 <= old.created_at - new.created_at < 1_000:
        return replace(new, created_at=old.created_at + 1, updated_at=old.created_at + 1)
    return new


def removal(run: Run) -> list[TxnOperation]:
    """Deletes a run, unless it has too many keys for one transaction."""
    keys = RunKeys(run.id)
    return [*_unindex(keys, run), _delete_group(keys)]


async def _replace(store: Store, old: Stored, new: Run, creation: Transition) -> bool:
    """Returns whether `creation` has committed. A run that is too large for that transaction is only deleted."""
    try:
        return await _commit(store, Transition([old.unchanged()], [*removal(old.run), *creation.then]))
    except TooLarge:
        if await _commit(store, creation):  # it raises if the new run is what is too large, and the old one then stays
            return True
        await _delete(store, RunKeys(new.id), old, new.created_at)
        return False


def started(run: Run, arguments: bytes, done: TxnDone, differ: inputs.Differ) -> Run:
    """The run that the start has created, or whose start it repeats. Raises RunConflict if it did neither."""
    if done.failed is None:
        return run
    stored = [found.value if isinstance(found, Found) else None for found in done.results]
    return inputs.check_repeat(run, arguments, stored, differ)


async def signal(
    store: Store,
    run_id: str,
    name: str,
    value: bytes,
    *,
    signal_id: str,
    now: int,
    start: tuple[Run, bytes] | None = None,
    reuse_id: bool = False,
    created_at: int | None = None,
) -> bool:
    """Return False if the run already has a signal with this id, even if the run has finished since.

    If there is no such run, the signal's transaction also creates `start`, which is a new run and its input.
    That input is not compared with an existing run's, since any sender may be the first. With `reuse_id`, `start` also
    replaces a finished run that lacks the signal.
    """
    keys, message = RunKeys(run_id), new_signal(name, value, signal_id, now)
    key, count = keys.signal(signal_id), Put(0, keys.signals, b"")
    new = Transition([Compare(key, "version", "==", 0)], [])
    for _ in _attempts(run_id):
        stored = await (require(store, run_id) if start is None else find(store, run_id))
        replaces = reuse_id and stored is not None and stored.run.status in FINISHED
        if stored is not None:
            same(stored.run, created_at)
            if start is not None and not replaces:
                inputs.check_workflow(start[0], stored.run)
            if await _had_signal(store, stored.run, message):
                return False
        if start is not None and (stored is None or replaces):
            if await _start_with(store, message, *start, stored):
                return True
            continue
        assert stored is not None
        if stored.run.status in FINISHED:
            raise _closed(stored.run)
        has_room = Compare(keys.signals, "version", "<", SIGNALS_MAX + stored.run.signals_read)
        counted = Transition([Compare(keys.closed, "version", "==", 0), has_room], [count])
        done = await store.txn(*new | deliver(stored, message) | counted, [Get(0, key)])
        if done.failed == 0 and isinstance(earlier := done.results[0], Found):
            _check_not_rejected(run_id, _check_repeat(run_id, message, earlier.value))
            break
        if done.failed == 2:
            raise _closed(stored.run)
        if done.failed == 3:
            note = _note_refusal(stored, await store.get_record(keys.refused), now)
            if note is None or await _commit(store, note):
                raise _full(run_id)
            continue
        if done.failed != 1:
            break
    return done.failed is None


async def _had_signal(store: Store, run: Run, message: Message) -> bool:
    """Whether an earlier generation has read it, or a finished run has it. A delivery looks for any other itself."""
    keys = RunKeys(run.id)
    key = keys.signal(message.id)
    if run.signals_read and (seen := await store.get_record(keys.seen)) and key in Seen(seen.value):
        return True
    if run.status in FINISHED and (old := await store.get_record(key)):
        _check_repeat(run.id, message, old.value)
        return True
    return False


async def _start_with(store: Store, message: Message, run: Run, arguments: bytes, old: Stored | None) -> bool:
    """Create a run that has a signal, in place of the finished run `old`, if any. False if the record has changed."""
    check_input(arguments)
    keys = RunKeys(run.id)
    inbox = Transition(
        [], [Put(0, keys.signal(message.id), encode(message)), Put(0, keys.wake, b""), Put(0, keys.signals, b"")]
    )
    if old is None:
        return await _commit(store, create(run, arguments) | inbox)
    return await _replace(store, old, run, create(succeeding(old.run, run), arguments) | inbox)


async def signal_in(
    txn: Attempt, run_id: str, message: Message, *, may_repeat: bool, created_at: int | None = None
) -> bool:
    """As `signal`, in a caller's transaction. Without `may_repeat`, the signal's id is known to be new.

    Invariant: the count of signals is not read, so only a change of the run's status conflicts with the transaction.
    Invariant: a run's signals in one transaction have rising times, which is how its inbox orders them.
    """
    keys = RunKeys(run_id)
    key = keys.signal(message.id)
    await txn.fetch([keys.record, keys.closed, keys.signals, *([key, keys.seen] if may_repeat else [])])
    record = txn.read(keys.record)
    stored = existing(run_id, None if record is None else Stored.of(record.value))
    run = same(stored.run, created_at)
    if may_repeat:
        if run.signals_read and (seen := txn.read(keys.seen)) and key in Seen(seen.value):
            return False
        if found := txn.read(key):
            earlier = _check_repeat(run_id, message, found.value)
            if run.status not in FINISHED:
                _check_not_rejected(run_id, earlier)
            return False
    if run.status in FINISHED or txn.read(keys.closed):
        raise _closed(run)
    (received, sent), limit = txn.tally(keys.signals), SIGNALS_MAX + run.signals_read
    if received + sent >= limit:
        if received >= limit:
            await txn.fetch([keys.refused])
            if note := _note_refusal(stored, txn.read(keys.refused), txn.now):
                with suppress(KVError):  # its outcome must not pass for the transaction's. The next sender tries again
                    await txn.commit_apart(*note)
        raise _full(run_id)
    txn.write(deliver(stored, replace(message, sent_at=txn.now + sent)).then, keys.signals, limit)
    return True


def new_signal(name: str, value: bytes, signal_id: str, now: int) -> Message:
    """Raises Invalid or TooLarge."""
    escape_name(name, "signal name")
    _check_size("signal", value, SIGNAL_BYTES_MAX)
    return Message("signal", now, signal_id, name, value, noted=True)


def _closed(run: Run) -> RunConflict:
    why = f"its status is {run.status}" if run.status in FINISHED else "it has begun to roll back"
    return RunConflict(f"run {run.id!r} cannot receive signals: {why}")


def _full(run_id: str) -> TooLarge:
    return TooLarge(
        f"run {run_id!r} has reached the limit of {SIGNALS_MAX} signals. "
        "It accepts more only after its code has read them and called continue_as_new"
    )


def _check_not_rejected(run_id: str, earlier: Message) -> None:
    if earlier.error:
        raise RunConflict(
            f"run {run_id!r} rejected the signal with this id, and keeps it for code that can read it. "
            f"A corrected value needs another id: {earlier.error.message}"
        )


def _check_repeat(run_id: str, signal: Message, stored: bytes) -> Message:
    """Returns the signal that has this one's id. Taking one of another name for a repetition would drop this one."""
    if (earlier := decode(Message, stored)).name != signal.name:
        raise RunConflict(f"run {run_id!r} has a signal {earlier.name!r} with this id: give {signal.name!r} another")
    return earlier


def _note_refusal(stored: Stored, noted: Found | None, now: int) -> Transition | None:
    """Tells the run that it misses signals, so that it pauses unless it makes room. None if it knows already."""
    run = stored.run
    if noted and decode(Refusal, noted.value).concerns(run):
        return None
    note = Put(0, RunKeys(run.id).refused, encode(Refusal(run.generation, run.retries, now)))
    return Transition([], [note]) | wake(stored, now)


async def cancel(store: Store, run_id: str, *, now: int, check: Check = lambda _: None, force: bool = False) -> bool:
    """Request cancellation. Return False if the run has already finished. Only `force` adds to an earlier request."""
    key = RunKeys(run_id).cancel
    for _ in _attempts(run_id):
        stored = await require(store, run_id)
        check(run := stored.run)
        if run.status in FINISHED:
            return False
        if has_begun(run):
            if (earlier := await store.get_record(key)) and not force:
                break
            error = run.error
            cause = Failure(error.type, "", position=error.position) if error and error.position else None
            plan = deliver(stored, Message("cancel", now, FORCED if force else "", run.status, error=cause))
            plan.conditions.append(unchanged(key, earlier))
        else:
            plan = await end_unbegun(store, stored, "cancelled", now)
        if await _commit(store, plan):
            break
    return True


def has_begun(run: Run) -> bool:
    """If not, none of its code has executed, so it needs no worker to undo anything."""
    return bool(run.claims) and not (run.ticket and run.ticket.state == "waiting" and run.ticket.fresh)


async def end_unbegun(
    store: Store, stored: Stored, status: Status, now: int, error: Failure | None = None
) -> Transition:
    run = stored.run
    ended = with_status(run, status, now, error=error, expires_at=now + UNSTARTED_RETENTION_MS)
    return Transition([stored.unchanged()], move(run, ended)) | await _end_in_parent(store, run, now, status, error)


async def retry(store: Store, run_id: str, *, now: int, force: bool = False, check: Check = lambda _: None) -> None:
    """Continue a failed or paused run. Raises RunConflict for any other, and for one that was rolled back."""
    for _ in _attempts(run_id):
        stored = await require(store, run_id)
        check(stored.run)
        if stored.run.status not in ("failed", "paused"):
            raise RunConflict(f"run {run_id!r} is {stored.run.status}: only a failed or paused run can be retried")
        for plan in await plan_retry(store, stored, now, force=force):
            if not await _commit(store, plan):
                break
        else:
            return


async def delete(
    store: Store,
    run_id: str,
    *,
    now: int,
    force: bool = False,
    expired_only: bool = False,
    created_at: int | None = None,
) -> bool:
    """Delete a finished run, and return whether it existed. `force` deletes any run, without compensation."""
    keys = RunKeys(run_id)
    for _ in _attempts(run_id):
        try:
            stored = await find(store, run_id)
        except UnreadableRecord:
            if not force or created_at is not None:
                raise
            if found := await store.get_record(keys.record):
                slot = await store.get_record(keys.slot)
                await _delete_in_steps(
                    store, keys, found.value, free_slot(slot.value, now, found.value) if slot else []
                )
            break
        if stored is None or created_at not in (None, stored.run.created_at):
            return False
        run = stored.run
        if expired_only and (run.expires_at is None or run.expires_at > now):
            return False
        if run.status not in FINISHED and not force:
            raise RunConflict(f"run {run_id!r} is {run.status}: cancel it first, or force the deletion")
        if await _delete(store, keys, stored, now):
            break
    return True


async def _delete(store: Store, keys: RunKeys, stored: Stored, now: int) -> bool:
    run = stored.run
    guard = Transition([stored.unchanged()], [])
    if run.status not in FINISHED:
        guard |= await _end_in_parent(store, run, now, "cancelled")
    try:
        return await _commit(store, guard | Transition([], removal(run)))
    except TooLarge:
        # The mark prevents a retry with half a journal. If this caller dies, retention completes the deletion.
        marked = with_status(run, "cancelled", now, deleting=True, expires_at=now)
        if not await _commit(store, guard | Transition([], move(run, marked))):
            return False
        await _delete_in_steps(store, keys, encode(marked), _unindex(keys, marked))
        return True


async def _delete_in_steps(store: Store, keys: RunKeys, record: bytes, last: list[TxnOperation]) -> None:
    """Stops if the record changes, which means that another deletion has taken over."""
    same = Compare(keys.record, "value", "==", record)
    cursor: bytes | None = keys.prefix
    while cursor is not None:
        page = await store.scan_page(start=cursor, end=prefix_end(keys.prefix), limit=500, reverse=False)
        step = Transition([same], [Delete(0, item.key) for item in page.items if item.key != keys.record])
        if not await _commit(store, step):
            return
        cursor = page.cursor
    await _commit(store, Transition([same], [*last, _delete_group(keys)]))


def _delete_group(keys: RunKeys) -> DeleteRange:
    return DeleteRange(0, keys.prefix, prefix_end(keys.prefix))


def _unindex(keys: RunKeys, run: Run) -> list[TxnOperation]:
    return [Delete(0, key) for key in (*stored_keys(run), *index_keys(keys, run))] + move_ticket(run, None)


async def _end_in_parent(store: Store, run: Run, now: int, status: Status, error: Failure | None = None) -> Transition:
    parent = await find(store, run.parent.id) if run.parent else None
    if parent and run.parent and parent.run.nonce == run.parent.nonce and not parent.run.deleting:
        return deliver(parent, Message("child", now, run.parent.position, status, error=error))
    return Transition([], [])


async def _commit(store: Store, plan: Transition) -> bool:
    return (await store.txn(*plan, [])).failed is None


def _attempts(run_id: str) -> Iterator[int]:
    yield from range(ATTEMPTS_MAX)
    raise Unavailable(f"run {run_id!r} changed during each of {ATTEMPTS_MAX} attempts to update it")


def check_input(arguments: bytes) -> None:
    _check_size("input", arguments, PAYLOAD_BYTES_MAX)


def _check_size(what: str, payload: bytes, limit: int) -> None:
    if len(payload) > limit:
        raise TooLarge(f"the {what} has {len(payload)} bytes; at most {limit} are allowed")
