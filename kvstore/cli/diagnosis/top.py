"""`kvctl top`: the dashboard in a terminal, redrawn every second.

Invariant: without a terminal, the table view is printed once, as plain lines.
"""

import math
import sys
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

import click

from kvstore.base import documents
from kvstore.base.documents.verdict import VerdictState
from kvstore.base.text import bytes_text, counted, duration_text
from kvstore.cli.admin.keyspaces import state_of
from kvstore.cli.diagnosis.doctor import MARKS, diagnose
from kvstore.cli.diagnosis.evidence import BAD, WARNING, Evidence, gaps
from kvstore.cli.diagnosis.observed import Observed, ShardSeen, look, watch
from kvstore.cli.render import WIDE, print_json
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote.rest import Report
from kvstore.server.api.dashboard.standing import SEVERE, TROUBLES, Trouble
from kvstore.server.api.dashboard.warn_levels import is_short_of_space

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table
    from rich.text import Text

NODES_MIN = 4  # minimum rows, however small the terminal
FINDINGS_MIN = 3
OPERATORS_MAX = 8
BAR_ROWS_MAX = 6
# Of nodes. Yellow and red mean trouble.
COLOURS = ("blue", "green", "magenta", "cyan", "bright_blue", "bright_green", "bright_magenta", "bright_cyan")
VERDICT_STYLES: Mapping[str, str] = {VerdictState.HEALTHY: "bold green", VerdictState.UNAVAILABLE: "bold red"}
LEVELS = {"good": "green", "warning": "yellow", "bad": "bold red", "info": "blue"}
SPARKS = " ▁▂▃▄▅▆▇█"
HEAT_STEPS = 5  # the highest fill must leave the leader's colour visible
HOT_MIN = 20  # ops/s: the heat scale's minimum, so that an idle cluster does not look hot
LOADS_COLUMNS = 34
NAME_COLUMNS = 20  # of a keyspace, so that its figures fit beside it
_Usage = Literal["cost_per_second", "shed_per_second", "operations_per_second", "leases", "watches", "sessions", "pins"]
USAGE_COLUMNS: dict[str, _Usage] = {
    "COST/S": "cost_per_second",
    "SHED/S": "shed_per_second",
    "OPS/S": "operations_per_second",
    "LEASES": "leases",
    "WATCHES": "watches",
}
WIDE_USAGE_COLUMNS: dict[str, _Usage] = {**USAGE_COLUMNS, "SESSIONS": "sessions", "PINS": "pins"}


@click.command(
    short_help="Monitor the cluster live.",
    epilog="Press Ctrl-C to exit. Without a terminal, or with --once, the status is printed once.\n\n"
    "\b\nExamples:\n  kvctl top\n  kvctl top --once -o json | jq '.nodes[] | {name, state, writes}'",
)
@click.option("--once", is_flag=True, help="Print the current status and exit.")
@kvctl_command
async def top(target: Target, once: bool) -> None:
    """Monitor the cluster's health, load, shards, nodes, heaviest keyspaces, operators and events.

    In each keyspace bar, a shard's colour shows its leader and the fill height shows its load.
    """
    async with target.report() as rest:
        if once or not (target.json or sys.stdout.isatty()):
            observed, _ = await look(rest, beats=2)
            if target.json:
                print_json(_document(observed))
            else:
                _print_once(observed)
        elif target.json:
            async for observed in watch(rest):
                print_json(_document(observed))
        else:
            await _watch(rest)


def _document(observed: Observed) -> dict[str, Any]:
    return {
        **{
            name: value
            for name, value in observed.beat.items()
            if name not in ("heat", "events", "troubles", "notices")
        },
        "verdict": observed.verdict,
        "seen_from": observed.hello["node"],
        "incomplete_keyspaces": observed.unrouted,
        "shards": [
            {
                "id": shard.id,
                "keyspace": shard.keyspace,
                "leader": shard.leader,
                "voters": shard.voters,
                "learners": shard.learners,
                "approximate_bytes": shard.data_bytes,
                "reads_per_second": shard.reads,
                "writes_per_second": shard.writes,
                "state": TROUBLES[shard.trouble],
            }
            for shard in observed.shards
        ],
    }


def _print_once(observed: Observed) -> None:
    from rich.console import Console

    if sys.stdout.isatty():
        console = Console()
        console.print(screen(observed, rows=200, columns=console.width))
        return
    console = Console(width=min(WIDE, 140), color_system=None)
    with console.capture() as capture:
        console.print(screen(observed, rows=200, columns=console.width))
    for line in capture.get().splitlines():
        click.echo(line.rstrip())


async def _watch(rest: Report) -> None:
    from rich.console import Console
    from rich.live import Live

    console = Console()
    with Live(console=console, screen=True, auto_refresh=False) as live:
        async for observed in watch(rest, again=True):
            live.update(screen(observed, rows=console.height, columns=console.width), refresh=True)


# -- output


def screen(observed: Observed, *, rows: int, columns: int) -> RenderableType:
    """Fit the view into `rows` lines. Keyspaces, operators and events get the space that is left."""
    from rich.console import Group
    from rich.text import Text

    head = [
        _headline(observed),
        *_findings(observed, max(FINDINGS_MIN, rows // 4)),
        *_loads(observed, columns),
        Text(),
        *key_space(observed, columns),
        Text(),
    ]
    left = rows - len(head) - 3  # the table's heading, and an empty line
    nodes_shown = max(NODES_MIN, min(len(observed.nodes), left, rows // 2))
    left -= nodes_shown
    keyspaces = observed.keyspaces[: max(0, min(left - 3, rows // 6))]
    usage: list[RenderableType] = [_usage_table(keyspaces, columns), Text()] if keyspaces else []
    left -= len(keyspaces) + 3 if keyspaces else 0
    operators = _operators(observed, min(left // 2 - 1, OPERATORS_MAX), columns) if left > 1 else []
    events = _events(observed, left - len(operators) - 2, columns)
    nodes = node_table(observed, nodes_shown, columns)
    return Group(*head, nodes, Text(), *usage, *operators, *([Text()] if events else []), *events)


def _headline(observed: Observed) -> Text:
    from rich.text import Text

    if observed.is_lost:
        text, style = f"no connection to {observed.endpoint}; retrying. Showing the last known state.", "bold red"
    elif (verdict := observed.verdict) is None:
        text, style = "no verdict: the nodes' records cannot be fetched", "bold yellow"
    else:
        text = verdict["text"] + ("" if verdict["reasons"] else "; kvctl doctor checks the rest")
        style = VERDICT_STYLES.get(verdict["state"], "bold yellow")
    return Text(f"● {text}", style, no_wrap=True, overflow="ellipsis")


def _findings(observed: Observed, shown: int) -> list[Text]:
    """The verdict's reasons, and then what `kvctl doctor` can tell from a status update."""
    from rich.text import Text

    if observed.is_lost:
        return []
    reasons = observed.verdict["reasons"] if observed.verdict else []
    found = [(BAD if one["kind"] in SEVERE else WARNING, one["text"]) for one in reasons]
    found += [(one.level, one.what) for one in diagnose(Evidence(observed, skipped=gaps(observed)))]
    if len(found) > shown:
        shown -= 1  # for the last line
    lines = []
    for level, text in found[:shown]:
        mark, colour = MARKS[level]
        lines.append(Text.assemble((f"  {mark} ", colour), text, no_wrap=True, overflow="ellipsis"))
    if len(found) > shown:
        lines.append(Text(f"    and {len(found) - shown:,} more: kvctl doctor", "dim"))
    return lines


def _loads(observed: Observed, columns: int) -> list[Text]:
    """Operations and latency, now and in the last minutes: a character a second."""
    from rich.text import Text

    beat, series = observed.beat, observed.series
    now = f"{time.strftime('%H:%M:%S')} from {observed.hello['node']}"
    room = max(0, columns - LOADS_COLUMNS - len(now) - 2)
    operations = [(point["reads"] or 0.0) + (point["writes"] or 0.0) for point in series]
    latency = [point["p99_ms"] or 0.0 for point in series]
    lines = []
    for text, values, end in (
        (f"{_rate(beat['reads'])} reads/s  {_rate(beat['writes'])} writes/s", operations, now),
        (f"writes p50 {_ms(beat['p50_ms'])}  p99 {_ms(beat['p99_ms'])}", latency, ""),
    ):
        past = _spark(values[len(values) - min(room, len(values)) :]).rjust(room)
        line = Text(no_wrap=True, overflow="crop")
        lines.append(line.append(text.ljust(LOADS_COLUMNS), "bold").append(past, "blue").append(f"  {end}", "dim"))
    return lines


def _spark(values: Sequence[float]) -> str:
    top = max([*values, 1.0])
    return "".join(SPARKS[round(value / top * 8)] for value in values)


def key_space(observed: Observed, columns: int) -> list[Text]:
    """Draw one bar per keyspace: colour = leader, height = load, ▔ = a replica is missing, ✗ = unavailable.

    A cell shared by several shards shows their worst state and highest load.
    """
    from rich.text import Text

    lines: list[Text] = []
    places = {name: number for number, name in enumerate(observed.nodes)}
    width = max(20, columns - 2)
    hottest = max([HOT_MIN, *(shard.load for shard in observed.shards)])
    for keyspace in dict.fromkeys(shard.keyspace for shard in observed.shards):
        shards = [shard for shard in observed.shards if shard.keyspace == keyspace]
        total = bytes_text(sum(shard.data_bytes for shard in shards))
        lines.append(Text.assemble((keyspace, "bold"), (f"  {counted(len(shards), 'shard')}, {total}", "dim")))
        share = -(-len(shards) // (width * BAR_ROWS_MAX))  # shards in a cell
        cells = [shards[at : at + share] for at in range(0, len(shards), share)]
        wide = max(1, width // len(cells))
        line = Text(no_wrap=True)
        for cell in cells:
            if len(line.plain) + wide > width:
                lines.append(line)
                line = Text(no_wrap=True)
            line.append_text(_cell(cell, wide, hottest, places))
        lines.append(line)
    return lines


def _cell(shards: Sequence[ShardSeen], wide: int, hottest: int, places: Mapping[str, int]) -> Text:
    from rich.text import Text

    worst = max(shards, key=lambda shard: shard.trouble)
    if worst.trouble >= Trouble.NO_QUORUM:
        return Text("✗" * wide, "bold white on red")
    fill = "▔" if worst.trouble >= Trouble.NOT_FOLLOWING else _heat(max(shard.load for shard in shards), hottest)
    label = f" {worst.id} " if wide > len(str(worst.id)) + 2 and len(shards) == 1 else ""
    seam = "▕" if wide > 2 else ""
    colour = COLOURS[places.get(worst.leader or "", 0) % len(COLOURS)]
    return Text(label.ljust(wide - len(seam), fill) + seam, f"black on {colour}")


def _heat(load: int, hottest: int) -> str:
    """The dashboard's scale: hot shards stand out, and light load is distinct from none."""
    return SPARKS[1 + round(HEAT_STEPS * (math.log1p(load) / math.log1p(hottest)) ** 3)] if load else " "


def _table(headings: Sequence[str]) -> Table:
    """A heading that starts with > is aligned to the right."""
    from rich import box
    from rich.table import Table

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, header_style="dim", collapse_padding=True)
    for heading in headings:
        table.add_column(heading.lstrip(">"), justify="right" if heading[0] == ">" else "left", no_wrap=True)
    return table


def _usage_table(keyspaces: Sequence[documents.KeyspaceLoad], columns: int) -> Table:
    from rich.text import Text

    is_wide = columns >= 100
    fields = WIDE_USAGE_COLUMNS if is_wide else USAGE_COLUMNS
    table = _table(["KEYSPACE", "STATE", *(f">{heading}" for heading in fields), *[">LATENCY"] * is_wide])
    for row in keyspaces:
        name, state = Text(row["name"], "bold"), state_of(row)
        name.truncate(NAME_COLUMNS, overflow="ellipsis")
        figures = [_rate(row.get(field)) for field in fields.values()] + [_ms(row.get("latency_ms"))] * is_wide
        table.add_row(name, Text(state, LEVELS["good" if state == "active" else "warning"]), *figures)
    return table


def node_table(observed: Observed, shown: int, columns: int) -> Table:
    from rich.text import Text

    wide = columns >= 100
    headings = ["NODE", "STATE", "ZONE", ">LEADS", ">REPLICAS", ">READS/S", ">WRITES/S", ">P99", ">FSYNC", ">DISK"]
    headings += [">ROUND TRIP", ">UP"] if wide else []
    table = _table(headings)
    worst_first = sorted(observed.nodes.values(), key=lambda node: node.level == "good")
    for node in worst_first[:shown]:
        row = node.row
        colour = COLOURS[list(observed.nodes).index(node.name) % len(COLOURS)]
        used = row["used_bytes"] / row["capacity_bytes"] if row["capacity_bytes"] else None
        cells = [
            Text.assemble(("■ ", colour), (node.name, "bold")),
            Text(node.text, LEVELS[node.level]),
            Text(row["labels"].get("zone", "-")),
            Text(f"{node.leaders:,}"),
            Text(f"{node.replicas:,}"),
            Text(_rate(row["reads"])),
            Text(_rate(row["writes"])),
            Text(_ms(row["commit_p99_ms"])),
            Text(_ms(row["fsync_p99_ms"])),
            Text("-" if used is None else f"{used:.0%}", "yellow" if is_short_of_space(row) else ""),
            Text(_ms(row["round_trip_ms"])),
            Text(duration_text(None if row["uptime_ms"] is None else row["uptime_ms"] / 1_000)),
        ]
        table.add_row(*cells[: len(headings)])
    return table


def _operators(observed: Observed, shown: int, columns: int) -> list[Text]:
    from rich.text import Text

    operators = observed.beat["operators"]
    running = sum(one["state"] == "running" for one in operators)
    driver = observed.beat["driver"]
    who = f"placement by {driver}" if driver else f"no placement driver: {observed.beat['driver_error']}"
    lines = [Text.assemble(("OPERATORS  ", "dim"), (f"{running} running, {who}", "" if driver else "yellow"))]
    for one in operators[:shown]:
        style = {"running": "bold", "done": "dim", "failed": "red"}.get(one["state"], "yellow")
        text = f"{one['state']:<9} {one['kind']}, shard {one['shard']}: {one['reason']}"
        lines.append(Text(text[: max(10, columns - 1)], style, no_wrap=True))
    return lines


def _events(observed: Observed, shown: int, columns: int) -> list[Text]:
    from rich.text import Text

    if shown < 1 or not observed.events:
        return []
    lines = [Text("EVENTS", "dim")]
    for event in observed.events[:shown]:
        at = time.strftime("%H:%M:%S", time.localtime(event["at_ms"] / 1_000))
        line = Text(no_wrap=True)
        line.append(f"{at}  ", "dim")
        line.append(event["text"][: max(10, columns - 12)], LEVELS[event["level"]] if event["level"] != "info" else "")
        lines.append(line)
    return lines


def _rate(value: float | None) -> str:
    return "-" if value is None else f"{value:,.0f}"


def _ms(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.2f} ms" if value < 1 else f"{value:.1f} ms" if value < 10 else f"{value:,.0f} ms"
