"""Output of `kvstore dev`: live tables on a terminal, plain lines elsewhere.

Invariant: without a terminal, only complete lines are printed, each flushed immediately.
"""

import shlex
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from kvstore.base.text import duration_text
from kvstore.cli.cluster_status import NodeView, shard_views
from kvstore.cli.server.dev_processes import NodeProcess
from kvstore.system.child_process import describe_exit

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.table import Table

SHARDS_SHOWN_MAX = 12
NODES_TO_SURVIVE = 3  # with fewer, the loss of one node leaves no majority


class View(Protocol):
    def say(self, line: str) -> None:
        """Print an event."""

    def print_block(self, lines: Sequence[str]) -> None:
        """Print text for the user to copy."""

    def show(self, views: Sequence[NodeView]) -> None:
        """Redraw the cluster status."""

    def close(self) -> None: ...


class PlainView:
    """For pipes and files."""

    def say(self, line: str) -> None:
        print(line, flush=True)

    def print_block(self, lines: Sequence[str]) -> None:
        print(*lines, sep="\n", flush=True)

    def show(self, views: Sequence[NodeView]) -> None:
        pass

    def close(self) -> None:
        pass


class LiveView:
    """For terminals: lines above, tables below, redrawn in place."""

    def __init__(self, console: Console, nodes: Sequence[NodeProcess], *, title: str) -> None:
        from rich.live import Live

        self._console = console
        self._nodes = nodes
        self._title = title
        self._live = Live(console=console, auto_refresh=False, transient=True)
        self._live.start()

    def say(self, line: str) -> None:
        from rich.text import Text

        self._live.console.print(Text(f"{time.strftime('%H:%M:%S')}  {line}"), soft_wrap=True)

    def print_block(self, lines: Sequence[str]) -> None:
        from rich.text import Text

        self._live.console.print(Text("\n".join(lines)), soft_wrap=True)

    def show(self, views: Sequence[NodeView]) -> None:
        self._live.update(render(self._title, self._nodes, views), refresh=True)

    def close(self) -> None:
        self._live.stop()


def render(title: str, nodes: Sequence[NodeProcess], views: Sequence[NodeView]) -> RenderableType:
    """The tables of nodes and shards."""
    from rich.console import Group
    from rich.text import Text

    parts: list[RenderableType] = [Text(""), Text(title, style="bold"), Text(""), _node_table(nodes, views)]
    if shard_views(views):
        parts += [Text(""), _shard_table(views)]
    parts += [Text(""), Text("Press Ctrl-C to stop the cluster", style="dim")]
    return Group(*parts)


def _new_table(*headings: str) -> Table:
    from rich import box
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, header_style="bold")
    for heading in headings:
        table.add_column(heading, no_wrap=True)
    return table


def _node_table(nodes: Sequence[NodeProcess], views: Sequence[NodeView]) -> Table:
    from rich.text import Text

    table = _new_table("NODE", "STATE", "PID", "ADDRESS", "LEADS", "UP FOR")
    for node, view in zip(nodes, views, strict=True):
        if not node.running and not view.up:
            ended = describe_exit(node.exit_code) if node.exit_code is not None else "not started"
            table.add_row(node.name, Text(f"down, {ended}", style="bold red"), "-", node.url, "-", "-")
            continue
        up = "up" if node.running else "up, started by hand"
        state = Text(up, style="green") if view.up else Text(view.note or "starting", style="yellow")
        leads = ", ".join(str(shard) for shard in view.leads[:SHARDS_SHOWN_MAX]) or "-"
        pid = str(node.pid) if node.running else "-"
        table.add_row(node.name, state, pid, node.url, leads, duration_text(view.uptime_seconds))
    return table


def _shard_table(views: Sequence[NodeView]) -> Table:
    from rich.text import Text

    shards = shard_views(views)
    table = _new_table("SHARD", "LEADER", "TERM", *(view.name for view in views))
    for shard in shards[:SHARDS_SHOWN_MAX]:
        cells = []
        for view in views:
            replica = next((one for one in view.replicas if one["id"] == shard.id), None)
            leading = replica is not None and replica["role"] == "leader"
            text = f"{replica['role']}, applied {replica['applied']:,}" if replica else "-"
            cells.append(Text(text, style="green" if leading else ""))
        leader = Text(shard.leader, style="green") if shard.leader else Text("none", style="bold red")
        name = f"{shard.id} (meta)" if shard.id == 1 else str(shard.id)
        table.add_row(name, leader, str(shard.term), *cells)
    if len(shards) > SHARDS_SHOWN_MAX:
        table.add_row(f"+ {len(shards) - SHARDS_SHOWN_MAX}", "", "", *("" for _ in views))
    return table


def kvctl_path() -> str:
    """The command for kvctl: its name if it is on PATH, otherwise its path next to this interpreter."""
    beside = Path(sys.executable).parent / "kvctl"
    found = shutil.which("kvctl")
    if found and Path(found).resolve() == beside.resolve():
        return "kvctl"
    try:
        return str(beside.relative_to(Path.cwd()))
    except ValueError:
        return str(beside)


def _etcd_lines(nodes: Sequence[NodeProcess]) -> Iterator[str]:
    for listeners in zip(*(node.etcd for node in nodes), strict=True):
        urls = ",".join(f"{nodes[0].security.scheme}://{one.address}" for one in listeners)
        yield f"etcd API   {urls}    (keyspace {listeners[0].keyspace})"


def what_to_try(nodes: Sequence[NodeProcess]) -> list[str]:
    """Commands that work as they are printed, in another terminal."""
    kvctl = kvctl_path()
    first, last = nodes[0], nodes[-1]
    ca, token = first.security.tls_ca, first.security.root_token_file
    standard = first.port == 7001 and ca is None
    curl, options = "curl", ""
    if ca is not None:
        curl += f" --cacert {shlex.quote(str(ca))}"
        kvctl += f" --ca-file {shlex.quote(str(ca))}"
        options += f", ca_file={str(ca)!r}"
    if token is not None:  # print the path, never the token
        curl += f" -H \"Authorization: Bearer $(grep -om1 '^[^#[:space:]][[:graph:]]*' {shlex.quote(str(token))})\""
        kvctl += f" --token-file {shlex.quote(str(token))}"
        options += f", token_file={str(token)!r}"
    failure = f"  kill -9 {first.pid}    # {first.name}: the others keep serving; no acknowledged write is lost"
    return [
        "",
        "The cluster is up. In another terminal, try:",
        "",
        f"  {curl} -X PUT --data-binary hello {first.url}/v1/kv/default/greeting",
        f"  {curl} {last.url}/v1/kv/default/greeting",
        *([] if standard else [f"  export KVCTL_ENDPOINTS={','.join(node.url for node in nodes)}"]),
        f"  {kvctl} put fruit apple",
        f"  {kvctl} get fruit",
        f"  {kvctl} status",
        f"  {kvctl} bench --workload mixed --duration 5",
        *([failure] if len(nodes) >= NODES_TO_SURVIVE else []),
        "",
        "From Python:",
        "",
        "  from kvstore.client import SyncClient",
        f'  with SyncClient(["{first.url}"]{options}) as kv:',
        '      kv.put(b"fruit", b"pear")',
        '      print(kv.get(b"fruit"))',
        "",
        f"Dashboard  {first.url}/" + ("    (the same on each node)" if len(nodes) > 1 else ""),
        f"Logs       {first.log.parent}/*.log",
        f"OpenAPI    {first.url}/openapi.json",
        f"Metrics    {first.url}/metrics",
        *_etcd_lines(nodes),
        "",
    ]
