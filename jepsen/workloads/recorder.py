"""Records client operations and faults in a history.

Invariant: an invocation is recorded before sending and a completion after receiving. An operation therefore takes
    effect between its two events, or possibly later if the second is `info`.
Invariant: after an unknown outcome, the client continues under a new process number.
"""

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from jepsen.checker.formats.jsonl import CONFLICT, HistoryWriter
from kvstore.base.errors import Conflict, KVError
from kvstore.client import Contention

READS = frozenset({"read", "scan", "past", "history", "ttl", "poll", "drain"})
"""Read-only operations."""


@dataclass(slots=True)
class Op:
    """An operation for a client to run. Values are JSON."""

    f: str
    key: Any = None
    value: Any = None


@dataclass(slots=True)
class Refused:
    """The result of an operation that was rejected because the value was `observed`."""

    observed: Any


Answer = Any | Refused
Apply = Callable[[Op], Awaitable[Answer]]


class Recorder:
    def __init__(self, to: Path | IO[bytes], *, clock: Callable[[], int] = time.monotonic_ns, **header: object) -> None:
        """`clock` returns monotonic nanoseconds."""
        self._file: IO[bytes] = to.open("wb", buffering=0) if isinstance(to, Path) else to
        self._clock = clock
        self._writer = HistoryWriter(self._file, **header)
        self._began = clock()
        self._processes = 0
        self.counts: Counter[tuple[str, str]] = Counter()  # (f, ok / fail / info)
        self.faults: Counter[str] = Counter()

    def now(self) -> int:
        """Return the nanoseconds since recording began."""
        return self._clock() - self._began

    def process(self) -> int:
        """Allocate a new process number."""
        self._processes += 1
        return self._processes - 1

    async def run(self, process: int, op: Op, apply: Apply) -> int:
        """Execute and record an operation. Return the process number for the client's next one."""
        self._writer.write(process, "invoke", op.f, key=op.key, value=op.value, time=self.now())
        more: dict[str, Any] = {}
        value = op.value
        try:
            answer = await apply(op)
        except Contention as error:  # unlike other conflicts, it says nothing about a value
            kind, more["error"] = "fail", f"contention: {error.message}"
        except Conflict:
            kind, more["error"] = "fail", CONFLICT
        except KVError as error:
            kind, more["error"] = ("fail" if error.definite else "info"), f"{error.code.name}: {error.message}"
        else:
            kind = "ok"
            if isinstance(answer, Refused):
                kind, more["observed"] = "fail", answer.observed
            else:
                value = answer
        self._writer.write(process, kind, op.f, key=op.key, value=value, time=self.now(), **more)
        self.counts[op.f, kind] += 1
        return self.process() if kind == "info" else process

    def changes(self, outcomes: Container[str] = ("ok",)) -> int:
        """How many have ended so far with one of these outcomes."""
        return sum(count for (f, kind), count in self.counts.items() if kind in outcomes and f not in READS)

    def fault(self, nemesis: str, f: str, *, begin: bool, value: object = None, ago_ns: int = 0) -> None:
        """Record the start or end of a fault. `ago_ns` backdates a start whose details were not yet known."""
        self._writer.write(nemesis, "invoke" if begin else "info", f, value=value, time=max(0, self.now() - ago_ns))
        if begin:
            self.faults[f] += 1

    def close(self) -> None:
        self._file.close()
