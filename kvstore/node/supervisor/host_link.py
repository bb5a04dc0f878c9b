"""A supervised node's end of the two pipes to its supervisor.

On stdout, the node's event loop writes a line every second while it starts or serves. Its stacks follow DUMP_SIGNAL.
On stdin, the supervisor sends the host's metrics as lines of JSON. Every node exports them, so the supervisor needs no
port, certificate or token of its own.

Invariant: neither side waits for the other. A line that does not fit is dropped, and the next one repeats its content.
"""

import asyncio
import faulthandler
import json
import os
import signal
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from kvstore.base.errors import KVError

if TYPE_CHECKING:
    from kvstore.node import Node

STARTING = b"starting\n"
SERVING = b"serving\n"
REGISTERED = b"registered\n"  # serving, and the member records hold the node's labels
STOPPING = b"stopping\n"  # no line is due until it starts again
BEAT_SECONDS = 1.0
REGISTER_SECONDS = 0.2
DUMP_SIGNAL = signal.SIGUSR1
NODE_UP, RESTARTS, RESTART_AGE = "kvstore_host_node_up", "kvstore_host_restarts", "kvstore_host_restart_age_seconds"
_STDOUT = 1

_report: dict[str, Mapping[str, float]] = {NODE_UP: {}, RESTARTS: {}, RESTART_AGE: {}}  # the latest, by metric


def follow_parent() -> None:
    """Run this on a thread. Standard input is a pipe from the parent, which closes however that process ends."""
    rest = b""
    while data := os.read(0, 65_536):
        *lines, rest = (rest + data).split(b"\n")
        if lines:
            _report.update(json.loads(lines[-1]))
    os._exit(1)


async def start(node: Node) -> None:
    """Start the node, and show that its event loop turns while it waits for its cluster."""
    os.set_blocking(_STDOUT, False)
    faulthandler.register(DUMP_SIGNAL, _STDOUT)
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def beat() -> None:
        nonlocal timer
        _say(STARTING)
        timer = loop.call_later(BEAT_SECONDS, beat)

    beat()
    try:
        await node.start()
    finally:
        timer.cancel()


async def attend(node: Node) -> None:
    """Register the started node and show that its event loop turns, until cancelled."""
    for name in _report:
        node.metrics.add_gauge(name, partial(_report.__getitem__, name))
    try:
        async with asyncio.TaskGroup() as tasks:
            registering = tasks.create_task(_register(node))
            while not registering.done():
                _say(SERVING)
                await asyncio.wait([registering], timeout=BEAT_SECONDS)
        while True:
            _say(REGISTERED)
            await asyncio.sleep(BEAT_SECONDS)
    finally:
        _say(STOPPING)


async def _register(node: Node) -> None:
    node_id, labels = node.multiraft.environment.node, dict(node.config.labels)
    while True:
        with suppress(KVError):
            await node.admin.join(name=node.name, node_id=node_id, address=node.address, labels=labels)
            return
        await asyncio.sleep(REGISTER_SECONDS)


def _say(line: bytes) -> None:
    with suppress(OSError):
        os.write(_STDOUT, line)
