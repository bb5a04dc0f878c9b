"""The workload interface: generate operations, execute them and check their history.

Invariant: `next` and `final` depend only on their random generator, so a seed fixes the operations.
Invariant: `apply` sends one operation. Its KVErrors state what is known of the outcome, and may be caught only to
    weaken that claim.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any, Protocol

from jepsen.checker import linearizability
from jepsen.checker.counterexample import Counterexample, explain_all
from jepsen.checker.history import History, Operation, Outcome
from jepsen.checker.linearizability import Part, Verdict
from jepsen.checker.model import Model, State
from jepsen.checker.models import model_named
from jepsen.checker.search import Answer as Found
from jepsen.checker.search import Result
from jepsen.workloads.recorder import Answer, Op
from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.client import Client

CHECK_SECONDS_MAX = 120.0
COMPLAINTS_SHOWN_MAX = 20
"""Limit per report page, where each complaint is shown with all operations of the history."""


@dataclass(slots=True)
class Complaint:
    """A violation and the operations that show it."""

    text: str
    operations: list[Operation]


@dataclass(slots=True)
class Judgement:
    """`valid` is None if unknown. `lines` lists the findings, worst first. `verdict` feeds the HTML report."""

    valid: bool | None
    lines: list[str] = field(default_factory=list)
    numbers: dict[str, object] = field(default_factory=dict)
    verdict: Verdict | None = None
    examples: list[Counterexample] = field(default_factory=list)

    def explain(self) -> None:
        """Compute counterexamples, which takes longer than the verdict."""
        if self.verdict is not None and not self.examples and self.verdict.illegal:
            self.examples = explain_all(self.verdict.model, self.verdict.illegal)


class NotDone(KVError):
    """The operation had no effect and observed no value, as when a compare-and-set has an outdated revision."""


class Promise(Model):
    """A placeholder model that lets the report display a custom check. It is never searched."""

    def __init__(self, name: str, promise: str) -> None:
        self.name = name
        self.promise = promise

    def initial(self) -> State:
        return None

    def step(self, state: State, operation: Operation) -> State:
        return state

    def partition(self, operation: Operation) -> None:
        return None


class Connect(Protocol):
    def __call__(self, *, keyspace: str = DEFAULT_KEYSPACE_NAME) -> Client:
        """Return an unopened client."""


@dataclass(frozen=True, slots=True)
class EtcdAccess:
    nodes: Callable[[], Sequence[str]]  # their client addresses
    dial: Callable[[str, asyncio.Protocol], Awaitable[None]]  # connects to that node's listener; raises OSError
    rng: random.Random  # picks a node
    token: str = ""


class Workload:
    name = "?"
    model: str | None = None
    """The model to check against, or None if `judge` is overridden."""
    promise = "linearizable"
    """How reports describe a valid history."""
    keyspace_settings: Mapping[str, int] = {}
    """Applied before `setup`. A run's workloads share a keyspace, so every history's header lists all settings."""
    pace = 1.0
    """The share of the run's rate to use. It is lower if an operation takes many requests."""
    duration = 1.0
    """Multiplies the length of a simulation's fault phase."""
    keyspaces: Sequence[str] = ()
    """The keyspaces that it uses instead of `default`. No other workload uses them."""
    limited_keyspaces: Sequence[str] = ()
    """Those of `keyspaces` whose rate limit it exhausts, so that they may refuse any other caller."""
    etcd_keyspace = ""
    """The one of `keyspaces` for which the nodes get an etcd listener."""
    harmless_faults: frozenset[str] = frozenset()
    """Set if all other faults excuse some failures. Half of the simulations then inject only these."""

    # Set by the runner before `setup`:
    connect: Connect
    etcd: EtcdAccess  # if it has an `etcd_keyspace`
    clock: Callable[[], float]  # the history's clock, in seconds
    exits: AsyncExitStack  # closed after the final operations

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng

    @classmethod
    def split_keys(cls) -> Sequence[str]:
        """Where to split, if the workload needs several shards. The runner uses the first few after `setup`."""
        return ()

    async def setup(self, client: Client) -> None:
        """Prepare data before the clients start."""

    def in_background(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run until cancelled or until `exits` closes, which raises the task's exception."""
        task = asyncio.create_task(work)

        async def end() -> None:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

        self.exits.push_async_callback(end)
        return task

    def next(self) -> Op:
        raise NotImplementedError

    async def apply(self, client: Client, op: Op) -> Answer:
        """Execute the operation and return its result. Raises KVError."""
        raise NotImplementedError

    def final(self) -> Sequence[Op]:
        """Return the reads to run at the end, after all faults are healed."""
        return ()

    def judge(self, history: History) -> Judgement:
        assert self.model is not None
        model = model_named(self.model)
        verdict = linearizability.check(history, model, seconds_max=CHECK_SECONDS_MAX, every_part=True)
        numbers: dict[str, object] = {"parts": len(verdict.parts), "check_seconds": round(verdict.seconds, 3)}
        return Judgement(verdict.valid, [verdict.why] if verdict.why else [], numbers, verdict)

    def judgement_of(self, history: History, complaints: Sequence[Complaint], numbers: dict[str, object]) -> Judgement:
        """Build a judgement with one counterexample per complaint. It is valid if there are none."""
        operations = [one for one in history.operations if one.outcome is not Outcome.FAILED]
        parts = [] if complaints else [Part(None, operations, Result(Found.LEGAL))]
        examples = []
        for number, complaint in enumerate(complaints[:COMPLAINTS_SHOWN_MAX], start=1):
            part = Part(f"{number}: {complaint.text}", operations, Result(Found.ILLEGAL, why=complaint.text))
            parts.append(part)
            examples.append(Counterexample(part, sorted(complaint.operations, key=lambda one: one.call)))
        verdict = Verdict(
            valid=not complaints,
            parts=parts,
            operations=len(history.operations),
            seconds=0.0,
            model=Promise(self.name, self.promise),
            why=complaints[0].text if complaints else "",
        )
        return Judgement(verdict.valid, [one.text for one in complaints], numbers, verdict, examples)


def results(history: History, *functions: str) -> list[tuple[Operation, Any]]:
    """The successful operations of these kinds, with their outputs."""
    return [(one, one.output) for one in history.operations if one.f in functions and one.known]


def etcd_keyspaces(workloads: Iterable[Workload]) -> list[str]:
    return [one.etcd_keyspace for one in workloads if one.etcd_keyspace]


def keyspace_settings(workloads: Iterable[Workload]) -> dict[str, int]:
    return {name: value for one in workloads for name, value in one.keyspace_settings.items()}
