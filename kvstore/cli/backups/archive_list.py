"""`kvctl archive list`."""

from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import click

from kvstore.backups.archive.audit import OnRead
from kvstore.backups.archive.catalog import NoArchive, Span
from kvstore.backups.archive.cuts import ClusterManifest
from kvstore.backups.archive.histories import FIRST, histories_in
from kvstore.backups.archive.view import ArchiveView
from kvstore.backups.restore.archive_source import parallel_for
from kvstore.base.text import visible
from kvstore.base.times import format_ms
from kvstore.cli.backups.storage_options import Storage, history_option, storage_options
from kvstore.cli.render import note, print_json, print_table
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.system.threads import in_daemon_thread


@dataclass(frozen=True, slots=True)
class _History:
    id: str
    cluster: ClusterManifest
    spans: list[Span]
    without_cut: list[str]
    damage: list[str]


@click.command("list", epilog="\b\nExamples:\n  kvctl archive list s3://backups/prod -o json")
@click.argument("url")
@click.option("--check", is_flag=True, help="Read every file, so that each range shown is known to be intact.")
@history_option
@storage_options
@kvctl_command
async def list_command(target: Target, storage: Storage, url: str, check: bool, history: str | None) -> None:
    """Show each keyspace's restorable ranges and gaps.

    Without --check, this finds the missing files of the newest chains, and older chains' missing bases and manifests.
    Lost cuts are shown as a gap that names the file. Exits with 1 on a loss that no follower has recorded.
    """

    def read() -> list[_History]:
        stores = {history: storage.open_history(url, history)} if history else histories_in(storage.open(url))
        views = {one: ArchiveView(store, parallel_for(url)) for one, store in stores.items()}
        return [_read(one, view, (lambda _size: None) if check else None) for one, view in views.items()]

    try:
        if not (histories := await in_daemon_thread(read)):
            raise NoArchive("there is no archive at this location")
    except NoArchive as error:
        raise CommandFailed("NOT_FOUND", f"{url}: {error}", exit_code=failure.NOT_FOUND) from None
    if target.json:
        print_json(
            {
                "keyspaces": [entry for one in histories for entry in _keyspaces_json(one)],
                "histories": [_history_json(one) for one in histories],
                "contents_checked": check,
            }
        )
    else:
        for one in histories:
            _print(one, titled=[each.id for each in histories] != [FIRST])
        if not check:
            note("not checked: the contents of pieces, and the increments of older chains; --check reads every file")
    if damage := [problem for one in histories for problem in one.damage]:
        raise CommandFailed("DAMAGED", damage[0], hint="kvctl archive verify shows all damage")


def _read(history: str, view: ArchiveView, on_read: OnRead | None) -> _History:
    lost = view.check(on_read)
    endless = [span.gap.reason for span in view.spans() if span.gap and span.gap.to_ms is None]
    damage = [*lost, *view.damage_at(0), *endless, view.cluster_damage()]
    spans = list(view.spans())
    # A deletion is noticed at the next survey, which may come after the first cut of a new keyspace with that name.
    spans[:-1] = [
        replace(span, to_ms=min(span.to_ms, later.from_ms - 1))
        if span.ended and later.keyspace.name == span.keyspace.name
        else span
        for span, later in pairwise(spans)
    ]
    return _History(history, view.cluster_at(), spans, view.without_cut(), list(filter(None, damage)))


def _print(history: _History, *, titled: bool) -> None:
    if titled or history.cluster.successor:
        click.echo(visible(f"history {history.id}, of cluster {history.cluster.cluster}"))
    if history.cluster.successor:
        click.echo(f"closed because the clock was set back; newer cuts are in history {history.cluster.successor}")
    several = len({span.keyspace.cluster for span in history.spans}) > 1
    rows: list[list[object]] = []
    for span in history.spans:
        name = f"{span.keyspace.name} (cluster {span.keyspace.cluster[:8]})" if several else span.keyspace.name
        ended = span.ended if span.gap is None else ""
        ended = ended or ("its last cuts hold an unfinished restore" if span.keyspace.restoring else "")
        if span.numbers:
            rows.append([name, "restorable", format_ms(span.from_ms), format_ms(span.to_ms), len(span.numbers), ended])
        if gap := span.gap:
            rows.append([name, "gap", format_ms(gap.from_ms), gap.to_ms and format_ms(gap.to_ms), None, gap.reason])
    rows += [[name, "no cut", None, None, None, "its first base is incomplete or lost"] for name in history.without_cut]
    print_table(("KEYSPACE", "STATE", "FROM", "TO", "CUTS", "NOTE"), rows, empty="no cuts yet")


def _history_json(history: _History) -> dict[str, Any]:
    return {
        "id": history.id,
        "cluster": history.cluster.cluster,
        "retain_seconds": history.cluster.retain_ms // 1_000,
        "successor": history.cluster.successor or None,
        "without_cut": history.without_cut,
        "problems": history.damage,
    }


def _keyspaces_json(history: _History) -> list[dict[str, Any]]:
    """One entry per incarnation."""
    found: dict[str, dict[str, Any]] = {}
    for span in history.spans:
        keyspace = span.keyspace
        identity = {
            "name": keyspace.name,
            "number": keyspace.number,
            "cluster": keyspace.cluster,
            "history": history.id,
        }
        entry = found.setdefault(keyspace.series, {**identity, "series": keyspace.series, "ranges": [], "gaps": []})
        entry |= {"ended": span.ended or None, "restoring": keyspace.restoring}
        if span.numbers:
            entry["ranges"].append(
                {"from": format_ms(span.from_ms), "to": format_ms(span.to_ms), "cuts": len(span.numbers)}
            )
        if gap := span.gap:
            to = gap.to_ms and format_ms(gap.to_ms)
            entry["gaps"].append({"from": format_ms(gap.from_ms), "to": to, "reason": gap.reason})
    return list(found.values())
