"""`kvstore dev`: a local cluster with one process per node and a live view.

Nodes are not restarted, so that users can observe failures. An exit is reported with its cause and a restart command.

Invariant: on exit, all nodes have stopped and a temporary data directory has been removed.
"""

import asyncio
import contextlib
import shlex
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import click

from kvstore.base import documents
from kvstore.base.errors import StartRefused
from kvstore.base.text import counted
from kvstore.cli.cluster_status import NodeView, changes, node_view, shard_views
from kvstore.cli.server.dev_processes import (
    HOST,
    NodeProcess,
    Nodes,
    plan_nodes,
    refuse_busy_ports,
    temporary_data,
)
from kvstore.cli.server.dev_security import DevSecurity
from kvstore.cli.server.dev_view import LiveView, PlainView, View, what_to_try
from kvstore.server.config.node import EtcdAddress
from kvstore.system.child_process import describe_exit
from kvstore.system.queued_output import queue_stream

POLL_SECONDS = 0.5
STATUS_SECONDS = 1.0
_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(
    epilog="\b\nExamples:\n"
    "  kvstore dev                          three nodes on ports 7001 to 7003, data deleted on exit\n"
    "  kvstore dev --nodes 1 --port 8001    a single node\n"
    "  kvstore dev --data ./data            keep the data; rerun the command to reuse it",
)
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of nodes.")
@click.option(
    "--port",
    type=click.IntRange(1, 65_526),
    default=7001,
    show_default=True,
    help="Port of the first node; the others use consecutive ports.",
)
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for persistent data. [a temporary directory]",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="Log level of the nodes. Logs are written to the data directory.",
)
@click.option("--tls-cert", type=_FILE, help=f"Node certificate for {HOST}, shared by all nodes; turns TLS on.")
@click.option("--tls-key", type=_FILE, help="Private key of --tls-cert.")
@click.option("--tls-ca", type=_FILE, help="CA bundle that verifies node and client certificates.")
@click.option("--root-token-file", type=_FILE, help="File with the root token; turns authentication on.")
@click.option(
    "--etcd-listen",
    metavar="HOST:PORT[=KEYSPACE]",
    multiple=True,
    help="Serve the etcd v3 API here on the first node, and on the following ports on the others. Repeatable.",
)
def dev(
    nodes: int, port: int, data: Path | None, log_level: str, etcd_listen: tuple[str, ...] = (), **files: Path | None
) -> None:
    """Run a local development cluster."""
    queue_stream("stderr")
    security = DevSecurity(**{name: path.absolute() for name, path in files.items() if path})
    try:
        security.check(HOST)
        etcd = [EtcdAddress.parse(part.strip()) for text in etcd_listen for part in text.split(",")]
        with temporary_data() if data is None else contextlib.nullcontext(data.resolve()) as folder:
            planned = plan_nodes(nodes=nodes, port=port, data=folder, log_level=log_level, security=security, etcd=etcd)
            refuse_busy_ports(planned)
            kept = "" if data is None else ", kept"
            title = f"kvstore dev: {counted(nodes, 'node')}, data in {folder}{kept}"
            code = asyncio.run(Dev(planned, title=title).run())
    except StartRefused as refusal:
        click.echo(f"kvstore dev: {refusal}", err=True)
        code = 2
    sys.exit(code)


class Dev:
    """One run. Exits with 0 if stopped by a signal, or 1 if all nodes exited on their own."""

    def __init__(self, planned: list[NodeProcess], *, title: str) -> None:
        self.nodes = Nodes(planned, on_exit=self._on_exit)
        self.title = title
        self._output = queue_stream("stdout")
        self._security = planned[0].security
        self._headers = self._security.headers()
        self.stop_requested = asyncio.Event()  # first signal
        self.hard = asyncio.Event()  # second signal: kill the nodes
        self.stopping = False
        self.view: View = PlainView()
        self.views = [NodeView(node.name, node.address, up=False) for node in planned]

    async def run(self) -> int:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._on_signal)
        self.view = self._make_view()
        try:
            self.view.say(f"starting {self.title}")
            await self.nodes.start()
            await self._watch()
        finally:
            self.stopping = True
            with contextlib.suppress(OSError):  # the nodes must stop even if the output is gone
                self.view.say("stopping (press Ctrl-C again to force)")
            await self.nodes.stop(self.hard)
            self.view.close()
            print("stopped", flush=True)
        return 0 if self.stop_requested.is_set() else 1

    def _make_view(self) -> View:
        if not sys.stdout.isatty():
            return PlainView()
        from rich.console import Console

        return LiveView(Console(), self.nodes.all, title=self.title)

    def _on_signal(self) -> None:
        if self.stop_requested.is_set():
            self.hard.set()
        self.stop_requested.set()

    def _on_exit(self, node: NodeProcess) -> None:
        assert node.exit_code is not None
        if self.stopping or self.stop_requested.is_set():
            return
        self.views = [  # avoid reporting the exit twice
            NodeView(view.name, view.address, up=False) if view.name == node.name else view for view in self.views
        ]
        self.view.say(f"{node.name} is down: {describe_exit(node.exit_code)}")
        if node.exit_code > 0 and node.last_log_line():
            self.view.say(f"  last log line: {node.last_log_line()}")
        self.view.say(f"  to start it again: {shlex.join(node.command)}")

    async def _watch(self) -> None:
        """Update the view until a stop is requested or all nodes have exited."""
        examples_shown = False
        async for views in self._poll():
            if self._output is not None and self._output.error is not None:  # as in `kvstore dev | head`
                raise self._output.error
            for line in changes(self.views, views, self._security.scheme):
                self.view.say(line)
            self.views = views
            self.view.show(views)
            if not examples_shown and all(node.up for node in views) and _led(views):
                examples_shown = True
                self.view.print_block(what_to_try(self.nodes.all))
            if not any(node.running for node in self.nodes.all) and not any(node.up for node in views):
                self.view.say("all nodes have exited")
                return

    async def _poll(self) -> AsyncIterator[list[NodeView]]:
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._security.ssl()),
            headers=self._headers,
            timeout=aiohttp.ClientTimeout(total=STATUS_SECONDS),
            raise_for_status=True,
        ) as session:
            while not self.stop_requested.is_set():
                yield list(await asyncio.gather(*(self._ask(session, node) for node in self.nodes.all)))
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.stop_requested.wait(), POLL_SECONDS)

    async def _ask(self, session: aiohttp.ClientSession, node: NodeProcess) -> NodeView:
        try:
            async with session.get(f"{node.url}/v1/status") as response:
                status = documents.checked(await response.json(), documents.Status)
        except aiohttp.ClientError, OSError, ValueError:
            known = next(view for view in self.views if view.name == node.name)
            return NodeView(node.name, node.address, up=False, note="no answer" if known.up or known.note else "")
        return node_view(status, address=node.address)


def _led(views: list[NodeView]) -> bool:
    """Whether there is at least one shard and all shards have a leader."""
    shards = shard_views(views)
    return bool(shards) and all(shard.leader for shard in shards)
