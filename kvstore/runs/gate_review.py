"""Plans the review of a gate: which waiters pass, and when to look again. These functions perform no I/O.

Invariant: only a review adds slots and reservations, and it requires and rewrites the gate's state, which it read
           before anything else. What it counted can therefore only have decreased when it commits.
Invariant: a start counts from its reservation until one period after a review saw its claim. However long a claim is
           delayed, no period contains more claims than the limit allows.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.operations import Delete, Item, Put, TxnOperation
from kvstore.runs.gates import USED, Gate, GateState, holder_priority
from kvstore.runs.records import Limit, Run, encode, try_decode
from kvstore.runs.transitions import Stored, Transition, move, unchanged, with_status

WAITERS_MAX = 32  # like the next one, per review
USED_STARTS_MAX = 200
RESERVATIONS_MAX = 500
HISTORY_MAX = 200  # entries of GateState.starts
# Some reasons to wait end without a reminder. The gate is then reviewed again once the waiter's age has doubled.
ORDER_RECHECK_MS = 20  # at the earliest, like the next two
HOLDER_RECHECK_MS = 1_000
DEADLOCK_RECHECK_MS = 5_000
RECHECK_MS_MAX = 3_600_000


class Contents(NamedTuple):
    """A gate as it was read."""

    state: Item | None
    slots: list[Item]  # all of them, or at least as many as any limit allows
    starts: list[Item]
    waiters: list[Item]  # the first ones
    more: bool  # waiters may follow


class Review:
    """Condition 0 of `plan` is the gate's state, and condition N the record of `passed[N - 1]`.

    With `backlog`, runs that pass keep their time of arrival, so that they do not queue behind later runs for a worker.
    `in_order` returns whether all earlier runs of a waiter's priority have reached their gates.
    """

    def __init__(
        self,
        gate: Gate,
        contents: Contents,
        limits: Mapping[int, Limit],
        now: int,
        backlog: bool,
        in_order: Callable[[Run], bool] = lambda _: True,
    ) -> None:
        self.passed: list[tuple[Item, Run]] = []
        self.early: Run | None = None  # the first waiter, if only `in_order` holds it back
        self.blocked: Run | None = None  # the first waiter, if it needs a slot
        self.outranked: list[Item] = []  # the slots whose holders have a lower priority than that one
        self.may_deadlock = False  # a child may be among those that need a slot
        self._in_order = in_order
        self._gate = gate
        self._contents = contents
        self._limits = limits
        self._now = now
        self._backlog = backlog
        self._old = old = (contents.state and try_decode(GateState, contents.state.value)) or GateState()
        self._period = max((limit.period for limit in limits.values()), default=0) or old.period
        self._used = [item.key for item in contents.starts if item.value == USED][:USED_STARTS_MAX]
        self._reserved = len(contents.starts) - len(self._used)
        self._slots = len(contents.slots)
        self._starts = [entry for entry in old.starts if entry[0] + self._period > now]
        if self._used and self._period:
            self._starts = compacted(sorted([*self._starts, (now + 1, len(self._used))]))  # `now` is rounded down
        self._timer = self._starts[-1][0] + self._period if self._starts else None  # to delete the state

    def plan(self, reminders: Sequence[bytes]) -> Transition:
        """`reminders` were written before the gate was read."""
        gate, state = self._gate, self._contents.state
        plan = Transition([unchanged(gate.state, state)], [])
        unfinished = self._admit(plan) or len(self._used) == USED_STARTS_MAX
        new = GateState(self._starts, self._period, self._now if unfinished else self._timer)
        writes: dict[bytes, bytes | None] = dict.fromkeys([*reminders, *self._used])
        if not (self._slots or self._reserved or new.starts or new.timer):
            writes |= {gate.state: None} if state else {}
        elif self.passed or self._used or new != self._old:
            writes[gate.state] = encode(new)
        if self._old.timer not in (None, new.timer):
            writes[gate.reminder(self._old.timer or 0, b"timer")] = None
        if new.timer is not None:
            timer = gate.reminder(new.timer, b"timer")
            if new.timer != self._old.timer or timer in writes:
                writes[timer] = b""
        plan.then.extend(Delete(0, key) if value is None else Put(0, key, value) for key, value in writes.items())
        return plan

    def _admit(self, plan: Transition) -> bool:
        """Let waiters pass in order, up to the first that must wait. Returns whether unread ones may pass too."""
        waiters = self._contents.waiters[:WAITERS_MAX]
        for index, item in enumerate(waiters):
            run = try_decode(Run, item.value)
            if run is None or run.ticket is None:  # damaged: it must not block the others
                plan.then.append(Delete(0, item.key))
                continue
            limit = self._limits.get(run.ticket.version)
            if limit is not None and not self._allows(limit):
                if 0 < limit.concurrency <= self._slots:
                    self._block(run)
                return False
            if limit is not None and not self._in_order(run):
                self.early = run
                self._recheck(run, ORDER_RECHECK_MS, DEADLOCK_RECHECK_MS)
                return False
            plan.conditions.append(Stored(run, item.value).unchanged())
            plan.then.extend(self._let_pass(run, limit, self._now - len(waiters) + 1 + index))
            self.passed.append((item, run))
        return self._contents.more or len(waiters) < len(self._contents.waiters)

    def _block(self, first: Run) -> None:
        contents, self.blocked = self._contents, first
        self.outranked = [slot for slot in contents.slots if holder_priority(slot) < first.priority]
        waiters = (try_decode(Run, item.value) for item in contents.waiters)
        self.may_deadlock = contents.more or any(run and run.parent for run in waiters)
        if self.outranked:  # a holder can be given the priority only while it is not running
            self._recheck(first, HOLDER_RECHECK_MS, DEADLOCK_RECHECK_MS)
        if self.may_deadlock:
            self._recheck(first, DEADLOCK_RECHECK_MS, RECHECK_MS_MAX)

    def _recheck(self, waiter: Run, earliest: int, latest: int) -> None:
        time = self._now + min(max(self._now - waiter.updated_at, earliest), latest)
        self._timer = min(one for one in (time, self._timer, self._old.timer) if one is not None and one > self._now)

    def _allows(self, limit: Limit) -> bool:
        if limit.concurrency and self._slots >= limit.concurrency:
            return False
        if not limit.starts:
            return True
        recent = [entry for entry in self._starts if entry[0] + limit.period > self._now]
        if self._reserved + sum(count for _, count in recent) >= limit.starts:
            self._timer = recent[0][0] + limit.period if recent else self._timer
            return False
        return self._reserved < RESERVATIONS_MAX

    def _let_pass(self, run: Run, limit: Limit | None, due_at: int) -> list[TxnOperation]:
        """Without a limit the run gets no slot, so a worker that does declare one sends it back."""
        assert run.ticket is not None
        ticket = None
        if limit is not None:
            ticket = replace(run.ticket, state="reserved" if limit.starts else "held")
            self._slots += 1
            self._reserved += bool(limit.starts)
        if self._backlog or limit is None:
            due_at = min(run.ticket.arrived_at, self._now)
        new = with_status(run, "pending", self._now, due_at=due_at, ticket=ticket)
        if run.ticket.fresh:  # the workflow's timeout does not count the wait
            new = replace(new, timeout_from=max(self._now, run.ticket.arrived_at))
        elif run.retried_at is not None:
            new = replace(new, retried_at=self._now)
        return move(run, new)


def compacted(starts: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Merges the two closest entries into the later one, which errs on the side of the limit."""
    if len(starts) > HISTORY_MAX:
        at = min(range(1, len(starts)), key=lambda at: starts[at][0] - starts[at - 1][0])
        starts[at - 1 : at + 1] = [(starts[at][0], starts[at - 1][1] + starts[at][1])]
    return starts
