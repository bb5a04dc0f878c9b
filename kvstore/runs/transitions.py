"""The conditions and writes that change a run's status. These functions perform no I/O.

Invariant: a run's due, held, owner, expiry, paused and gate keys follow from its record. `move` writes them together.
Invariant: the record of a running run changes only together with the removal of its owner key, or by its owner.
Invariant: no message is lost. `deliver` writes the message and the wake key, provided that the record is unchanged.
  - A waiting run becomes pending in the same transaction.
  - A pending run has not been claimed yet, and its next owner reads the inbox after claiming it.
  - A running run cannot suspend without seeing the message: `suspend` requires the wake key's version that the owner
    read no later than the inbox. If the owner dies instead, `release` makes the run pending.
"""

from typing import Any, NamedTuple

from msgspec.structs import replace

from kvstore.base.errors import Invalid
from kvstore.operations import Compare, Condition, Delete, Found, Item, Put, TxnOperation
from kvstore.runs import envelope
from kvstore.runs.gates import move_ticket
from kvstore.runs.keys import RunKeys
from kvstore.runs.limits import CRASHES_MAX
from kvstore.runs.records import FINISHED, Failure, Message, Owner, Parent, Run, Status, decode, encode
from kvstore.runs.rules import RULES


class Transition(NamedTuple):
    """The arguments of `kv.txn(*plan)`. `a | b` commits both plans together."""

    conditions: list[Condition]
    then: list[TxnOperation]

    def __or__(self, other: Transition) -> Transition:
        return Transition(self.conditions + other.conditions, self.then + other.then)


class Stored(NamedTuple):
    """A record as it was read, from the record key or from a due key."""

    run: Run
    data: bytes

    @classmethod
    def of(cls, data: bytes) -> Stored:
        return cls(decode(Run, data), data)

    def unchanged(self) -> Compare:
        # Values never repeat, because of the nonce and the counts of claims and retries.
        return Compare(RunKeys(self.run.id).record, "value", "==", self.data)


def unchanged(key: bytes, read: Found | Item | None) -> Compare:
    """The condition that the key is still as it was read, or still absent."""
    return Compare(key, "mod_revision", "==", read.mod_revision if read else 0)


def stored_keys(run: Run) -> dict[bytes, bytes]:
    """The record, and the keys that follow from it."""
    keys, data = RunKeys(run.id), encode(run)
    values = {keys.record: data}
    if run.worker:
        values[keys.owner] = owner_value(run)
        values[keys.held(run.worker)] = b""
    if run.due_at is not None:
        values[due_key(keys, run, run.due_at)] = data
    if run.expires_at is not None:
        values[keys.expiry(run.expires_at)] = b""
    if run.status == "paused":
        values[keys.paused(run.name)] = b""
    return values


def due_key(keys: RunKeys, run: Run, time: int) -> bytes:
    """Ranked keys sort by priority before time, so only a run that is already due can have one."""
    if not run.priority:
        return keys.due(run.name, run.version, time)
    return keys.ranked(run.name, run.version, run.priority, time) if time <= run.updated_at else keys.future(time)


def index_keys(keys: RunKeys, run: Run) -> list[bytes]:
    """The keys by which the run is listed. They never change."""
    return [keys.started(run.created_at), *(keys.tagged(*tag, run.created_at) for tag in run.tags.items())]


def move(old: Run | None, new: Run) -> list[TxnOperation]:
    before, after = stored_keys(old) if old else {}, stored_keys(new)
    return [
        *(Put(0, key, value) for key, value in after.items()),
        *(Delete(0, key) for key in before if key not in after),
        *(move_ticket(old, new) if new.ticket or (old and old.ticket) else ()),
    ]


def with_status(run: Run, status: Status, now: int, **fields: Any) -> Run:
    """The next record, without the fields that belonged to the previous status."""
    cleared = {"worker": "", "due_at": None, "expires_at": None, "waiting_for": "", "error": None}
    cleared["stop_asked_at"] = None
    if status in FINISHED:
        fields["ticket"] = None
    return replace(run, status=status, updated_at=now, **(cleared | fields))


def owner_value(run: Run) -> bytes:
    return encode(Owner(run.worker, run.nonce, run.claims))


def owned(run: Run) -> Compare:
    """The fence for every write of the execution that claimed `run`."""
    return Compare(RunKeys(run.id).owner, "value", "==", owner_value(run))


def new_run(
    run_id: str,
    name: str,
    *,
    nonce: str,
    now: int,
    version: int | None = None,
    parent: Parent | None = None,
    rules: int = RULES,
) -> Run:
    if run_id in (".", ".."):
        raise Invalid(f"{run_id!r} cannot be a run id, because a URL cannot contain it as a path segment")
    return Run(run_id, name, "pending", nonce, now, now, version=version, due_at=now, parent=parent, rules=rules)


class Sequence:
    """Dates the runs that are created together, in order, although their keys commit at once or on different shards."""

    def __init__(self) -> None:
        self._time = self._count = 0

    def date(self, now: int) -> tuple[int, int]:
        """The time, which small corrections of the clock do not turn back, and `Run.sequence`."""
        same = 0 <= self._time - now < 1_000
        self._time, self._count = (self._time, self._count + 1) if same else (now, 0)
        return self._time, self._count


def create(run: Run, arguments: bytes) -> Transition:
    """Fails if the id is in use. All operations are Puts."""
    keys = RunKeys(run.id)
    index = [Put(0, key, run.name.encode()) for key in index_keys(keys, run)]
    return Transition(
        [Compare(keys.record, "version", "==", 0)],
        [*move(None, run), Put(0, keys.input, arguments), *index],
    )


def claim(due: Stored, worker: str, now: int, version: int | None = None, code: int = 0) -> tuple[Run, Transition]:
    """`version` applies if the run has none yet. To resolve an unknown outcome, resend and then check `owned`."""
    run = claimed(due.run, worker, now, version, code)
    return run, Transition([due.unchanged()], move(due.run, run))


def claimed(run: Run, worker: str, now: int, version: int | None, code: int = 0) -> Run:
    if run.claims == run.clean_claim or run.retried_at == run.updated_at:
        run = replace(run, code=code)
    version = version if run.version is None else run.version
    ticket = run.ticket and replace(run.ticket, state="held")
    return with_status(run, "running", now, worker=worker, claims=run.claims + 1, version=version, ticket=ticket)


def promote(due: Stored, now: int) -> Transition:
    """Give a run with a priority its ranked key, now that it is due."""
    run = due.run
    return Transition(
        [due.unchanged()], move(run, with_status(run, "pending", max(now, run.due_at or 0), due_at=run.due_at))
    )


def release(run: Run, now: int, *, crashed: bool = False) -> Transition:
    """Make a running run pending. Anyone may do this at any time, since it fences the owner."""
    return Transition(
        [owned(run)], move(run, with_status(run, "pending", now, due_at=now, crashes=run.crashes + crashed))
    )


def no_message_since(run: Run, wake: int) -> Compare:
    return Compare(RunKeys(run.id).wake, "version", "==", wake)


def suspend(run: Run, now: int, *, wake: int, until: int | None, waiting_for: str = "") -> Transition:
    """Condition 0 fails if the run was lost, and condition 1 if the owner must read the inbox again."""
    waiting = with_status(run, "waiting", now, due_at=until, waiting_for=waiting_for, crashes=0)
    return Transition([owned(run), no_message_since(run, wake)], move(run, waiting))


def pause(run: Run, now: int, error: Failure) -> Transition:
    return Transition([owned(run)], move(run, with_status(run, "paused", now, error=error)))


def finish(
    run: Run,
    status: Status,
    now: int,
    *,
    result: bytes | None = None,
    error: Failure | None = None,
    expires_at: int | None = None,
    parent: Stored | None = None,
) -> Transition:
    """`parent` is the current record of `run.parent`. If condition 1 fails, read that again."""
    body, notes = envelope.split(result or b"")
    run = replace(run, result_notes=notes) if notes else run
    plan = Transition([owned(run)], move(run, with_status(run, status, now, error=error, expires_at=expires_at)))
    if result is not None:
        plan.then.append(Put(0, RunKeys(run.id).result, body))
    if parent and run.parent and parent.run.nonce == run.parent.nonce and not parent.run.deleting:
        message = Message("child", now, run.parent.position, status, result, error, in_doubt=run.in_doubt)
        plan |= deliver(parent, replace(message, had_compensations=run.undoable_before > 0))
    return plan


def message_key(keys: RunKeys, message: Message) -> bytes:
    if message.kind == "cancel":
        return keys.cancel
    return keys.signal(message.id) if message.kind == "signal" else keys.child(message.id)


def deliver(target: Stored, message: Message) -> Transition:
    """Add a message to the inbox, and wake the run. If the condition fails, read the record again."""
    plan = wake(target, message.sent_at, paused=message.kind == "cancel")
    plan.then.insert(0, Put(0, message_key(RunKeys(target.run.id), message), encode(message)))
    return plan


def wake(target: Stored, now: int, *, paused: bool = False) -> Transition:
    """Make the run look again at what it waits for. `paused` also wakes a paused run."""
    run, keys = target.run, RunKeys(target.run.id)
    then: list[TxnOperation] = [Put(0, keys.wake, b"")]
    if run.status == "running":
        then.append(Put(0, keys.held(run.worker), b""))
    elif run.status == "waiting" or (run.status == "paused" and paused):
        # Only a retry says that the cause is gone. Otherwise a run that has stopped its workers gets one more.
        harmful = run.error is not None and run.error.type in ("WorkerCrashed", "RunStuck")
        crashes = CRASHES_MAX - 1 if harmful else run.crashes
        then += move(run, with_status(run, "pending", now, due_at=now, crashes=crashes))
    return Transition([target.unchanged()], then)
