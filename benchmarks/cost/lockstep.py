"""Lets measured processes run in turns, so that what each receives, and when, is the same in every run.

Invariant: one process runs at a time. Its turn ends when all of its threads sleep, however long that takes.
Invariant: real time only limits how long the meter waits before it gives up. It never ends a turn.
"""

import asyncio
import json
import os
from collections import Counter
from collections.abc import Sequence
from typing import Any

POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.001, 0.016
TASK_SECONDS_MAX = 120.0
IDLE_ROUNDS_MAX = 1_000  # in a row, while the caller waits; each takes some milliseconds


class MeterError(Exception):
    """Nothing could be measured."""


class Process:
    """The meter's end of the connection to a probe."""

    def __init__(self, pid: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._pid = pid
        self._reader = reader
        self._writer = writer

    async def ask(self, *order: object) -> Any:
        self._send(order)
        if not (line := await self._reader.readline()):
            raise MeterError("a measured process has exited")
        if "error" in (reply := json.loads(line)):
            raise MeterError(f"the order `{order[0]}` raised {reply['error']}: update benchmarks/cost")
        return reply["result"]

    def release(self) -> None:
        self._send(["run"])

    async def take_turn(self) -> bool:
        """Returns whether it did anything."""
        self.release()
        earlier, pause = None, POLL_SECONDS_MIN
        # Threads are read one by one and may wake each other, so only two equal readings show that all sleep at once.
        while (switches := self._switches_if_asleep()) is None or switches != earlier:
            earlier = switches
            if switches is None:
                await asyncio.sleep(pause)
                pause = min(1.5 * pause, POLL_SECONDS_MAX)
        return bool(await self.ask("hold"))

    def _send(self, order: Sequence[object]) -> None:
        self._writer.write(json.dumps(order).encode() + b"\n")

    def _switches_if_asleep(self) -> list[bytes] | None:
        """Each thread's context switches, or None if one runs, or waits for a processor or the disk."""
        switches = []
        try:
            for thread in os.listdir(f"/proc/{self._pid}/task"):
                with open(f"/proc/{self._pid}/task/{thread}/status", "rb", buffering=0) as file:
                    status = file.read()
                if b"\nState:\tS" not in status:
                    return None
                switches.append(status[status.index(b"\nvoluntary_ctxt_switches") :])
        except FileNotFoundError, ProcessLookupError:  # a thread has ended, or the process, which `ask` reports
            return [] if self._reader.at_eof() else None
        return switches


class Lockstep:
    """Every method needs all processes held, and leaves them held and without work."""

    def __init__(self, caller: Process, nodes: Sequence[Process]) -> None:
        self._caller = caller
        self._nodes = nodes

    async def perform(self, task: str, argument: object = None) -> None:
        """Have the caller perform one of its tasks."""
        finished = await self._caller.ask("finished")
        await self._caller.ask("start", task, argument)
        for _ in range(IDLE_ROUNDS_MAX):
            await self.settle()
            if await self._caller.ask("finished") > finished:
                return
        raise MeterError(f"the caller's task `{task}` waits for a timer, but the clocks are frozen")

    async def catch_up(self) -> None:
        """Have the followers store and apply what their leaders have deferred."""
        for node in self._nodes:
            await node.ask("send_commits")
        await self.settle()

    async def flush(self) -> None:
        for node in self._nodes:
            await node.ask("flush")
        await self.settle()
        if any([await node.ask("is_flushing") for node in self._nodes]):
            raise MeterError("a flush waits for a timer, but the clocks are frozen")

    async def settle(self) -> None:
        """Give turns until a whole round passes without work."""
        async with asyncio.timeout(TASK_SECONDS_MAX):
            while any([await process.take_turn() for process in (self._caller, *self._nodes)]):
                pass

    async def count(self, is_counting: bool) -> tuple[Counter[str], Counter[str]]:
        """Turn counting on or off. Returns the counts of the nodes and of the caller since the last time."""
        nodes: Counter[str] = Counter()
        for node in self._nodes:
            nodes.update(await node.ask("count", is_counting))
        return nodes, Counter(await self._caller.ask("count", is_counting))
