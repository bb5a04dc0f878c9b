"""The keys by which concurrency and rate limits hold. There is one gate for each workflow name and limit key in use.

workflows/PP/limit/NAME/GATE/gate            GateState
workflows/PP/limit/NAME/GATE/slot/ID         the run holds a slot; its priority in decimal, or empty for 0
workflows/PP/limit/NAME/GATE/start/ID/TAG    empty while a start is reserved for a run, and USED once it was claimed
workflows/PP/limit/NAME/GATE/wait/PLACE/ID   a copy of the waiting Run; PLACE sorts by priority, then by arrival
workflows/PP/gate/TIME/GATE.TAG.NAME         empty; a reminder to review the gate at TIME
workflows/PP/run/{ID}/slot                   the key of the run's slot, in case its record becomes unreadable
workflows/limits/NAME                        Policy

Invariant: a run's keys at its gate follow from its ticket, and change in the same transaction as its record. No lease
           or clock is involved, so a slot can neither leak nor be lost.
Invariant: no wake-up is lost. Whatever may let a waiter pass also writes a reminder, which only a later review deletes.
Invariant: runs write keys of their own, without conditions on the gate, so they never conflict with each other.
"""

import hashlib
import re
import zlib

import msgspec

from kvstore.operations import Delete, Item, Put, TxnOperation
from kvstore.runs import keys
from kvstore.runs.records import Limit, Record, Run, Time, encode

POLICIES = keys.ROOT + b"limits/"
USED = b"used"
STEP_LABEL = "limit of step"  # such waits come first in `Run.waiting_for`

_KEY = re.compile(rb"workflows/\d\d/limit/([^/]+)/([0-9a-f]{32})/.+")
_REMINDER = re.compile(r"([0-9a-f]{32})\.\w+\.(.+)", re.DOTALL)


class GateState(Record, frozen=True):
    """Exists while the gate has slots, recent starts or a timer."""

    starts: list[tuple[Time, int]] = msgspec.field(default_factory=list)  # how many runs had by each time
    period: int = 0  # how long starts are remembered
    timer: Time | None = None  # of the gate's one future reminder


class Policy(Record, frozen=True):
    """The limits that apply to a workflow."""

    limits: dict[int, Limit] = msgspec.field(default_factory=dict)  # by version
    announcer: str = ""  # the worker that is still reminding all gates of a change


class Gate:
    def __init__(self, name: str, digest: str) -> None:
        self.name = name
        self.digest = digest
        self.partition = zlib.crc32(f"{name}/{digest}".encode()) % keys.PARTITIONS
        self.prefix = prefix = gates_prefix(self.partition, name) + digest.encode() + b"/"
        self.state = prefix + b"gate"
        self.slots = prefix + b"slot/"
        self.starts = prefix + b"start/"
        self.waiters = prefix + b"wait/"

    @classmethod
    def of_key(cls, key: bytes) -> Gate | None:
        match = _KEY.fullmatch(key)
        return cls(name, match[2].decode()) if match and (name := keys.unescape(match[1])) else None

    @classmethod
    def of_reminder(cls, last_segment: str) -> Gate | None:
        match = _REMINDER.fullmatch(last_segment)
        return cls(match[2], match[1]) if match else None

    def reminder(self, time: int, cause: bytes) -> bytes:
        """Each cause has its own key, so a review cannot delete a reminder that was written after it began."""
        segment = keys.escape(f"{self.digest}.{_tag(cause)}.{self.name}")
        return keys.reminder_prefix(self.partition) + keys.stamp(time) + b"/" + segment


def gates_prefix(partition: int, name: str) -> bytes:
    return b"%s%02d/limit/%s/" % (keys.ROOT, partition, keys.escape_name(name))


def policy_key(name: str) -> bytes:
    return POLICIES + keys.escape_name(name)


def keys_at_gate(run: Run | None) -> dict[bytes, bytes]:
    if run is None or (ticket := run.ticket) is None:
        return {}
    gate, run_id = Gate(run.name, ticket.gate), keys.escape(run.id)
    if ticket.state == "waiting":
        place = keys.rank(run.priority) + keys.stamp(ticket.arrived_at) + b"%019d" % ticket.revision
        return {gate.waiters + place + b"/" + run_id: encode(run)}
    values = {
        gate.slots + run_id: b"%d" % run.priority if run.priority else b"",
        keys.RunKeys(run.id).slot: gate.slots + run_id,
    }
    if ticket.state == "reserved":
        values[_start_key(run)] = b""
    return values


def needs_gate(run: Run) -> bool:
    """Whether a due run must queue for its workflow's limits.

    Invariant: a run that has begun is never held by a limit that it did not begin under.
    """
    if run.ticket is not None:
        return run.ticket.state == "continued"
    return not run.claims or (run.retried_at == run.updated_at and not run.resumed)


def step_label(step: str) -> str:
    return f"{STEP_LABEL} {step!r}"


def may_wait_for_step(run: Run, step: str) -> bool:
    """A run does not leave a step's line when it is deleted, or if its worker dies just as it stops waiting."""
    return run.status in ("pending", "running") or step_label(step) in run.waiting_for


def holder_priority(slot: Item) -> int:
    return int(slot.value) if re.fullmatch(rb"-?\d{1,7}", slot.value) else 0


def move_ticket(old: Run | None, new: Run | None) -> list[TxnOperation]:
    """The writes at the gates that belong to a change of the record. Keeping a slot takes none."""
    before, after = keys_at_gate(old), keys_at_gate(new)
    if old and new and new.worker and _state(old) == "reserved":
        after[_start_key(old)] = USED
    writes: list[TxnOperation] = [Put(0, key, value) for key, value in after.items() if before.get(key) != value]
    writes += [Delete(0, key) for key in before if key not in after]
    latest = new or old
    if not writes or latest is None:
        return writes
    # A waiter that gets its slot is the work of a review. Every other change calls for one.
    granted = _state(old) == "waiting" and _state(new) in ("reserved", "held")
    cause = b"".join(encode(run) for run in (old, new) if run)
    for digest in () if granted else dict.fromkeys(run.ticket.gate for run in (old, new) if run and run.ticket):
        writes.append(Put(0, Gate(latest.name, digest).reminder(latest.updated_at, cause), b""))
    return writes


def free_slot(slot: bytes, now: int, cause: bytes) -> list[TxnOperation]:
    """For a slot whose run has no readable record."""
    gate = Gate.of_key(slot)
    return [Delete(0, slot), Put(0, gate.reminder(now, slot + cause), b"")] if gate else []


def _state(run: Run | None) -> str | None:
    return run.ticket.state if run and run.ticket else None


def _start_key(run: Run) -> bytes:
    assert run.ticket is not None
    tag = _tag(f"{run.nonce}/{run.claims}".encode())
    return Gate(run.name, run.ticket.gate).starts + keys.escape(run.id) + b"/" + tag.encode()


def _tag(cause: bytes) -> str:
    return hashlib.sha256(cause).hexdigest()[:20]
