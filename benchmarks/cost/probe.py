"""The meter's agent in a measured process. It carries out orders, which are lines of JSON: `[name, *arguments]`.

Invariant: any order holds the event loop until the order `run`, which alone gets no reply.
Invariant: the process refuses to start with another checkout's code than the one that it was asked to measure.
"""

import asyncio
import gc
import importlib
import json
import os
import socket
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from benchmarks.cost import clock
from benchmarks.cost.counter import PACKAGES, BytecodeCounter

CHECKOUT_VARIABLE, SOCKET_VARIABLE = "COST_CHECKOUT", "COST_SOCKET"
SWITCH_SECONDS = 60.0  # a thread keeps the GIL until it blocks


class Probe:
    def __init__(self) -> None:
        """Create it before importing kvstore."""
        clock.install()
        checkout = Path(os.environ[CHECKOUT_VARIABLE])
        for package in PACKAGES:
            if (file := importlib.import_module(package).__file__) != str(checkout / package / "__init__.py"):
                sys.exit(f"imported {file} instead of the package in {checkout}")
        self.counter = BytecodeCounter(checkout)

    def connect(self, own_orders: Mapping[str, Callable[..., object]]) -> None:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, clock.Loop):
            sys.exit("the event loop no longer comes from uvloop.new_event_loop: update benchmarks/cost/clock.py")
        self._loop = loop
        self._orders = dict(own_orders)
        self._orders.update(hold=self._hold, freeze=self._freeze, count=self._count)
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(os.environ[SOCKET_VARIABLE])
        self._lines = self._socket.makefile("rb", buffering=0)  # a buffer would hide an order from the loop
        self._reply(os.getpid())
        loop.add_reader(self._socket, self._obey)
        self._socket.setblocking(True)  # after add_reader, which undoes it

    def _obey(self) -> None:
        while (order := json.loads(self._lines.readline())) != ["run"]:
            try:
                self._reply({"result": self._orders[order[0]](*order[1:])})
            except Exception as error:  # the loop would only log it, and leave the meter waiting
                self._reply({"error": repr(error)})
        self._loop.begin_turn()

    def _reply(self, value: Any) -> None:
        self._socket.sendall(json.dumps(value).encode() + b"\n")

    def _hold(self) -> bool:
        """Whether the process has worked since the last time, or has work for its next turn."""
        calls, self.counter.calls = self.counter.calls, 0
        return bool(calls or self._loop.postponed)

    def _freeze(self, second: int) -> None:
        clock.freeze(second)
        gc.disable()  # when it runs, and with it the node's hook, depends on what dependencies allocate
        sys.setswitchinterval(SWITCH_SECONDS)
        sys.settrace(self.counter.on_call)

    def _count(self, is_counting: bool) -> Mapping[str, int]:
        """Turn counting on or off, and return the counts since the last time."""
        self.counter.is_counting = is_counting
        return self.counter.take()
