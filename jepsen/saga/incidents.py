"""Leads runs of `checkout` into incidents, responds as an operator would, and checks the services' ledgers.

Invariant: every finished purchase is paid and shipped, or wholly undone, and all others are paused.
Invariant: an incident counts only if there is evidence that it happened, and each must happen at least once.
"""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from types import ModuleType

from jepsen.saga import buggy_checkout, checkout
from jepsen.saga.checkout import DOWN, LEDGER, LOST, OFFER, POLL_SECONDS, SLOW, STATES, WRONG_OFFER, Purchase
from kvstore.client import Client, KVError
from kvstore.workflows import RunCancelled, RunConflict, RunFailed, RunPaused, StreamReplaced, WorkflowError, Workflows

OUTLAST_SECONDS = 12  # for which a step withholds its result from a cancelled run
PAID = ("reserve", "charge", "debit", "credit", "ship")
UNDONE_TOGETHER = (("reserve", "release"), ("charge", "refund"), ("debit", "credit", "reverse"))

Deploy = Callable[[ModuleType], Awaitable[None]]  # replaces every worker with one that serves this release
Incident = Callable[["Incidents"], Awaitable[bool]]  # returns whether it happened


class Incidents:
    """The client's timeout must outlast every fault: a failed request counts as a violation."""

    def __init__(self, kv: Client, rng: random.Random, deploy: Deploy, *, stall_seconds: float) -> None:
        self._kv = kv
        self._runs = Workflows(kv)
        self._rng = rng
        self._deploy = deploy
        self._stall_seconds = stall_seconds
        self._expected: dict[str, list[str]] = {}  # by purchase: the last statuses of its run and its forks
        self._found: list[str] = []
        self.happened: Counter[str] = Counter()

    async def provoke(self, more: Callable[[], bool], only: Sequence[Incident] = ()) -> None:
        """Provoke all incidents at the same time, and repeat that while `more()`."""
        while True:
            await asyncio.gather(*map(self._provoke, only or INCIDENTS))
            if self._found or not more():
                return

    async def _provoke(self, incident: Incident) -> None:
        name, happened = incident.__name__, False
        try:
            async with asyncio.timeout(self._stall_seconds):
                happened = await incident(self)
        except (TimeoutError, KVError, WorkflowError) as error:
            self._found.append(f"incident: {name} was abandoned after {error!r}")
        self.happened[name] += happened

    async def violations(self) -> list[str]:
        found = self._found + [f"coverage: {name} never happened" for name, count in self.happened.items() if not count]
        ledgers: defaultdict[str, Counter[str]] = defaultdict(Counter)
        async for item in self._kv.scan(prefix=LEDGER):
            purchase, action, _ = item.key.decode().removeprefix(LEDGER).split("/")
            ledgers[purchase][action] += 1
        for purchase, expected in self._expected.items():
            statuses = sorted(run.status for run in await self._runs.list(tags={"purchase": purchase}))
            if problem := check_ledger(ledgers[purchase], statuses):
                found.append(f"ledger: {purchase} {problem}: it is {statuses}, with {dict(ledgers[purchase])}")
            if statuses != expected:
                found.append(f"outcome: {purchase} is {statuses}, expected {expected}")
        return found

    # -- incidents
    async def buggy_release(self) -> bool:
        runs = [await self._buy("typo", ["completed"], coupon=True) for _ in range(3)]
        for run in runs:
            await self._effect(run, "offer")
        await self._deploy(buggy_checkout)
        for run in runs:
            await self._runs.signal(run, "approval", True)
        errors = [await self._settle(run) for run in runs]
        await self._deploy(checkout)
        for paused in await self._runs.list(status="paused", tags={"kind": "typo"}):
            await self._runs.retry(paused.id)
        await asyncio.gather(*map(self._settle, runs))
        return "AttributeError" in errors

    async def step_outlasts_cancellation(self) -> bool:
        run = await self._buy("late", ["cancelled"], states={"reserve": SLOW})
        await self._effect(run, "reserve")
        requested = await self._runs.cancel(run)
        await asyncio.sleep(OUTLAST_SECONDS)
        awaited = (await self._runs.describe(run)).finished_at is None
        await self._repair(run, "reserve")
        await self._settle(run)
        return requested and awaited

    async def cancels_between_debit_and_credit(self) -> bool:
        run = await self._buy("shielded", ["cancelled"], states={"debit": SLOW}, approval=True)
        return await self._cancel_repeatedly(run, during="debit", before="credit")

    async def cancels_during_rollback(self) -> bool:
        run = await self._buy("impatient", ["cancelled"], states={"refund": SLOW})
        await self._effect(run, "offer")
        await self._runs.cancel(run)
        return await self._cancel_repeatedly(run, during="refund", before="release")

    async def refund_fails_until_retry(self) -> bool:
        run = await self._buy("refunded-late", ["failed"], states={"refund": DOWN}, approval=False)
        if not await self._settle(run):
            return False
        released = await self._has_effect(run, "release")
        await self._repair(run, "refund")
        await self._runs.retry(run)
        await self._settle(run)
        return released

    async def refund_fails_for_good(self) -> bool:
        run = await self._buy("never-refunded", ["paused"], states={"refund": DOWN})
        await self._effect(run, "offer")
        await self._runs.cancel(run)
        await self._settle(run)
        await self._runs.cancel(run)
        return await self._settle(run) is not None

    async def charge_is_not_answered(self) -> bool:
        """The customer has paid, but the code has not come to register the refund."""
        run = await self._buy("unanswered", ["completed"], states={"charge": LOST}, approval=True)
        if (error := await self._settle(run)) is None:
            return False
        await self._repair(run, "charge")
        await self._runs.retry(run)
        await self._settle(run)
        return error == "MissingCompensation"

    async def fork_during_rollback(self) -> bool:
        """The source has refunded, and must still release. Its fork fails too, and must do neither."""
        states = {"ship": DOWN, "release": DOWN}
        run = await self._buy("half-undone", ["cancelled", "failed"], states=states, approval=True)
        if not await self._settle(run):
            return False
        await self._repair(run, "release")
        paused = await self._settle(fork := await self._runs.fork(run, from_step="ship", force=True))
        await self._runs.cancel(fork, force=True)
        await self._runs.retry(run)
        await asyncio.gather(self._settle(run), self._settle(fork))
        return paused is not None

    async def forks_race_for_a_paused_run(self) -> bool:
        """The winner is cancelled, and so is the source. Only one of them may refund."""
        run = await self._buy("taken-over", ["cancelled"] * 2, states={"ship": DOWN}, approval=True, careful=True)
        await self._settle(run)
        forks: list[str] = []

        async def fork() -> None:
            with suppress(RunConflict):
                forks.append(await self._runs.fork(run, from_step="ship"))

        await asyncio.gather(fork(), fork())
        for one in (*forks, run):
            await asyncio.sleep(self._rng.random() ** 3)
            await self._runs.cancel(one)
            await self._settle(one)
        return len(forks) == 1

    async def fork_needs_a_new_approval(self) -> bool:
        """The customer approved the source's offer, and rejects that of the fork."""
        run = await self._buy("reoffered", ["cancelled", "failed"], states={"debit": DOWN}, approval=True, careful=True)
        await self._settle(run)
        await self._repair(run, "debit")
        fork = await self._runs.fork(run, from_step="offer", force=True)
        with suppress(RunConflict):  # it has finished without an approval of its own
            await self._runs.signal(fork, "approval", False)
        await self._settle(fork)
        return (await self._runs.describe(fork)).status == "failed"

    async def forks_of_a_completed_run_fail(self) -> bool:
        run = await self._buy("receipt", ["cancelled", "completed", "completed"], approval=True)
        await self._settle(run)
        await self._kv.put(f"{STATES}{run}/receipt", DOWN)
        forks = [await self._runs.fork(run, from_step="receipt") for _ in range(2)]
        if not all([await self._settle(fork) for fork in forks]):
            return False
        await self._runs.cancel(forks[0], force=True)
        await self._settle(forks[0])
        await self._repair(run, "receipt")
        await self._runs.retry(forks[1])
        await self._settle(forks[1])
        return True

    async def streaming_step_is_retried(self) -> bool:
        """One reader follows the wrong offer and must be told to begin again. Another comes when it is replaced."""
        run = await self._buy("misquoted", ["completed"], states={"offer": SLOW}, approval=True, misquoted=True)
        was_misled, restarts = False, 0
        for reader in ("first", "second"):
            while True:
                words: list[str] = []
                try:
                    async for word in self._runs.stream(run, "offer", type=str):
                        words.append(word)
                        if word == WRONG_OFFER[-1]:
                            was_misled = True
                            await self._repair(run, "offer")
                    break
                except StreamReplaced:
                    restarts += 1
            if tuple(words) != OFFER:
                self._found.append(f"stream: the {reader} reader of {run} got {' '.join(words)!r}")
        return was_misled and restarts > 0

    # -- what customers, operators and services do
    async def _buy(
        self,
        kind: str,
        expected: list[str],
        *,
        states: Mapping[str, bytes] | None = None,
        approval: bool | None = None,
        careful: bool = False,
        **fields: bool,
    ) -> str:
        run = f"{kind}-{len(self._expected):05}"
        self._expected[run] = expected
        for action, state in (states or {}).items():
            await self._kv.put(f"{STATES}{run}/{action}", state)
        name = "careful_checkout" if careful else "checkout"
        await self._runs.start(name, Purchase(run, **fields), id=run, tags={"purchase": run, "kind": kind})
        if approval is not None:
            await self._runs.signal(run, "approval", approval)
        return run

    async def _cancel_repeatedly(self, run: str, *, during: str, before: str) -> bool:
        await self._effect(run, during)
        requests = 0
        for _ in range(3):
            requests += await self._runs.cancel(run)
            await asyncio.sleep(self._rng.uniform(0.5, 1))
        in_between = not await self._has_effect(run, before)
        await self._repair(run, during)
        await self._settle(run)
        return requests > 1 and in_between

    async def _settle(self, run: str) -> str | None:
        """Wait until the run stops. If it is paused, return the type of its error."""
        try:
            with suppress(RunFailed, RunCancelled):
                await self._runs.result(run)
        except RunPaused as paused:
            return paused.error.type if paused.error else "unknown"
        return None

    async def _repair(self, purchase: str, action: str) -> None:
        await self._kv.delete(f"{STATES}{purchase}/{action}")

    async def _has_effect(self, purchase: str, action: str) -> bool:
        return bool([item async for item in self._kv.scan(prefix=f"{LEDGER}{purchase}/{action}/")])

    async def _effect(self, purchase: str, action: str) -> None:
        while not await self._has_effect(purchase, action):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)


INCIDENTS: tuple[Incident, ...] = (
    Incidents.buggy_release,
    Incidents.step_outlasts_cancellation,
    Incidents.cancels_between_debit_and_credit,
    Incidents.cancels_during_rollback,
    Incidents.refund_fails_until_retry,
    Incidents.refund_fails_for_good,
    Incidents.charge_is_not_answered,
    Incidents.fork_during_rollback,
    Incidents.forks_race_for_a_paused_run,
    Incidents.fork_needs_a_new_approval,
    Incidents.forks_of_a_completed_run_fail,
    Incidents.streaming_step_is_retried,
)


def check_ledger(ledger: Counter[str], statuses: Iterable[str]) -> str | None:
    """What is wrong with a purchase whose run and forks have these statuses."""
    undoing = [group[-1] for group in UNDONE_TOGETHER]
    if repeated := [action for action in (*PAID, *undoing) if ledger[action] > 1]:
        return f"has repeated {repeated[0]}"
    if "completed" in (statuses := set(statuses)):
        paid = all(ledger[action] for action in PAID) and not any(ledger[action] for action in undoing)
        return None if paid else "has completed, but is not paid and shipped"
    if "paused" in statuses:
        return None
    if not statuses <= {"failed", "cancelled"}:
        return "is neither finished nor paused"
    undone = not ledger["ship"] and all(len({ledger[action] for action in group}) == 1 for group in UNDONE_TOGETHER)
    return None if undone else "has finished, but is not wholly undone"
