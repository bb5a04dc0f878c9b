"""A run's schedule of client operations and faults.

The plan is drawn before the run starts and each injection has its own random generator, so the shrinker can remove an
item without changing the others.

Invariant: a plan determines the run exactly, whether it came from a seed or from a file.
"""

import dataclasses
import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from jepsen.faults import permanent
from jepsen.sim import swarm
from jepsen.sim.swarm import Swarm
from jepsen.workloads.base import Workload
from jepsen.workloads.progress import JUDGED_SECONDS
from jepsen.workloads.progress_check import SETTLE_SECONDS, flush_delay
from jepsen.workloads.recorder import Op

FORMAT = 1
RATE_SPREAD = 2.0
"""A client's longest pause between operations, as a multiple of the mean."""
TIME_DIGITS = 4
LAST = -1
"""The client number of the final reads."""
PERMANENT = -1
"""The slot of the progress phase's faults, whose `at` and `share` are those of `permanent.Permanent`."""
COPIES_PAUSE_SECONDS = (2.0, 8.0)
PERMANENT_RATE_MAX = 20.0
"""Operations per second in the progress phase, which lasts several times as long as the fault phase."""


@dataclass(frozen=True, slots=True)
class Injection:
    """One fault. Times are in seconds; `at` is relative to the start of the fault phase."""

    number: int
    slot: int  # faults in one slot are sequential; different slots may overlap
    fault: str
    at: float
    share: float  # position within this fault's duration range, 0 to 1


@dataclass(frozen=True, slots=True)
class Step:
    """One operation of a client."""

    number: int
    workload: str
    client: int
    at: float
    f: str
    key: Any
    value: Any
    permanent: bool = False  # it belongs to the progress phase, from whose start `at` counts

    @property
    def op(self) -> Op:
        return Op(self.f, self.key, self.value)


@dataclass(frozen=True, slots=True)
class Excerpt:
    """A compact description of a shrunk plan, relative to its seed's full plan."""

    seconds: float
    strikes: str  # numbers, as "0-3,7"
    steps: str

    @classmethod
    def of(cls, plan: Plan) -> Excerpt:
        return cls(
            plan.seconds, _spans([one.number for one in plan.strikes]), _spans([one.number for one in plan.steps])
        )

    def cut(self, plan: Plan) -> Plan:
        """Apply this excerpt to the full plan."""
        strikes, steps = _numbers(self.strikes), _numbers(self.steps)
        return plan.keeping(
            strikes=[one for one in plan.strikes if one.number in strikes],
            steps=[one for one in plan.steps if one.number in steps],
            seconds=self.seconds,
        )


def _spans(numbers: Iterable[int]) -> str:
    spans: list[list[int]] = []
    for number in sorted(numbers):
        if spans and number == spans[-1][1] + 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return ",".join(f"{first}-{last}" if last > first else str(first) for first, last in spans)


def _numbers(spans: str) -> set[int]:
    numbers: set[int] = set()
    for span in spans.split(",") if spans else ():
        first, _, last = span.partition("-")
        numbers.update(range(int(first), int(last or first) + 1))
    return numbers


@dataclass(frozen=True, slots=True)
class Plan:
    swarm: Swarm
    seconds: float  # duration of the fault phase
    strikes: tuple[Injection, ...]  # in time order within each slot
    steps: tuple[Step, ...]  # in time order for each client
    finals: tuple[Step, ...]  # the final operations, in order

    @property
    def size(self) -> str:
        """A one-line summary."""
        clients = len({(step.workload, step.client) for step in self.steps})
        nemeses = len({injection.fault for injection in self.strikes})
        return (
            f"{len(self.strikes)} faults of {nemeses} kinds, {len(self.steps)} operations of {clients} clients, "
            f"{self.seconds:.1f} s"
        )

    def keeping(
        self, *, strikes: Iterable[Injection] | None = None, steps: Iterable[Step] | None = None, seconds: float = 0.0
    ) -> Plan:
        """Return a plan with only the given items. If `seconds` is 0, keep the duration."""
        return dataclasses.replace(
            self,
            seconds=seconds or self.seconds,
            strikes=self.strikes if strikes is None else tuple(strikes),
            steps=self.steps if steps is None else tuple(steps),
        )

    def until(self, seconds: float) -> Plan:
        return self.keeping(
            strikes=[one for one in self.strikes if one.at < seconds or one.slot == PERMANENT],
            steps=[one for one in self.steps if one.at < seconds or one.permanent],
            seconds=seconds,
        )

    def rng(self, what: str) -> random.Random:
        return random.Random(f"{self.swarm.seed} {what}")

    # -- files

    def encode(self, **more: object) -> bytes:
        """Encode as JSON. `decode` ignores the extra fields in `more`."""
        compact = msgspec.json.encode(
            {
                "simulation": FORMAT,
                **more,
                "seconds": self.seconds,
                "swarm": dataclasses.asdict(self.swarm),
                "strikes": [_fields(one) for one in self.strikes],
                "steps": [_fields(one) for one in self.steps],
                "finals": [_fields(one) for one in self.finals],
            }
        )
        return msgspec.json.format(compact)

    @classmethod
    def decode(cls, data: bytes) -> Plan:
        """Raises ValueError."""
        try:
            read = msgspec.json.decode(data)
            if read["simulation"] != FORMAT:
                raise ValueError(f"simulation format {read['simulation']}, not {FORMAT}")
            return cls(
                swarm=swarm.from_json(read["swarm"]),
                seconds=float(read["seconds"]),
                strikes=tuple(Injection(*one) for one in read["strikes"]),
                steps=tuple(Step(*one) for one in read["steps"]),
                finals=tuple(Step(*one) for one in read["finals"]),
            )
        except (KeyError, TypeError, RecursionError, msgspec.DecodeError) as error:
            raise ValueError(f"not a simulation plan: {error!r}") from error


def _fields(row: Injection | Step) -> list[object]:
    return [getattr(row, field.name) for field in dataclasses.fields(row)]


def draw(
    options: Swarm,
    workloads: Mapping[str, Callable[[random.Random], Workload]],
    seconds_of: Mapping[str, tuple[float, float]],
) -> Plan:
    """`seconds_of` gives the minimum and maximum duration of each fault by name."""
    strikes = [
        injection
        for slot in range(options.faults_at_once)
        for injection in _slot(options, slot, seconds_of)
        if options.nemeses
    ]
    if options.reshards:
        resharding = dataclasses.replace(options, nemeses=swarm.RESHARDING, pause_seconds=(0.0, 0.8))
        strikes += _slot(resharding, options.faults_at_once, seconds_of)
    copies = dataclasses.replace(options, nemeses=options.copies, pause_seconds=COPIES_PAUSE_SECONDS)
    # The first comes before all other faults, which could otherwise keep every node from losing data.
    strikes += [Injection(0, options.faults_at_once + 1, name, 0.0, 0.5) for name in options.copies]
    strikes += _slot(copies, options.faults_at_once + 1, seconds_of)
    lasting = permanent.draw(random.Random(f"{options.seed} permanent"), options.permanent)
    strikes += [Injection(0, PERMANENT, *one) for one in lasting]
    steps: list[Step] = []
    finals: list[Step] = []
    for name in options.workloads:
        workload = workloads[name](random.Random(f"{options.seed} plan {name}"))
        steps += _steps(options, name, workload)
        if lasting:
            delay = flush_delay([one.fault for one in lasting], options.flush_ms)
            seconds = lasting[-1].at + SETTLE_SECONDS + JUDGED_SECONDS + delay
            phase = dataclasses.replace(options, fault_seconds=seconds, rate=min(options.rate, PERMANENT_RATE_MAX))
            steps += [dataclasses.replace(one, permanent=True) for one in _steps(phase, name, workload)]
        finals += [Step(0, name, LAST, options.fault_seconds, op.f, op.key, op.value) for op in workload.final()]
    return Plan(
        options,
        options.fault_seconds,
        tuple(dataclasses.replace(one, number=number) for number, one in enumerate(strikes)),
        tuple(dataclasses.replace(one, number=number) for number, one in enumerate(steps)),
        tuple(dataclasses.replace(one, number=number) for number, one in enumerate(finals)),
    )


def _slot(options: Swarm, slot: int, seconds_of: Mapping[str, tuple[float, float]]) -> list[Injection]:
    """Draw one slot's sequence of faults."""
    rng = random.Random(f"{options.seed} slot {slot}")
    strikes: list[Injection] = []
    at = 0.0
    while options.nemeses:
        at += rng.uniform(*options.pause_seconds)
        if at >= options.fault_seconds:
            break
        fault, share = rng.choice(options.nemeses), round(rng.random(), TIME_DIGITS)
        strikes.append(Injection(0, slot, fault, round(at, TIME_DIGITS), share))
        low, high = seconds_of[fault]
        at += low + (high - low) * share
    return strikes


def _steps(options: Swarm, name: str, workload: Workload) -> list[Step]:
    """Draw the client operations, ordered by scheduled start time."""
    rng = random.Random(f"{options.seed} clients {name}")
    pause = options.clients / (options.rate * workload.pace)
    due = [rng.uniform(0.0, RATE_SPREAD * pause) for _ in range(options.clients)]
    steps: list[Step] = []
    while (at := min(due)) < options.fault_seconds:
        client = due.index(at)
        op = workload.next()
        steps.append(Step(0, name, client, round(at, TIME_DIGITS), op.f, op.key, op.value))
        due[client] = at + rng.uniform(0.0, RATE_SPREAD * pause)
    return steps
