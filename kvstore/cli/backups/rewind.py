"""`kvctl rewind`: the preview, the confirmation and the result. kvstore/backups/rewind does the work.

Invariant: nothing is written before the absolute time has been printed, so that any run can be repeated.
Invariant: the exit code is 1 only if nothing was written.
"""

import asyncio
import contextlib
import sys
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from kvstore.backup_format.scratch import ScratchFailed
from kvstore.backups.rewind.past import Past, from_archive, from_history, keeping_history
from kvstore.backups.rewind.plan import ACTIONS, SKIPS, RewindPlan, Selection, present_states
from kvstore.backups.rewind.run import Rewind
from kvstore.base import documents
from kvstore.base.errors import KVError, NotOneMoment, QuotaExceeded
from kvstore.base.text import bytes_text, counted, duration_text
from kvstore.base.times import format_ms, to_ms
from kvstore.cli.backups.storage_options import Storage, history_option, storage_options
from kvstore.cli.confirm import confirm
from kvstore.cli.durations import parse_time
from kvstore.cli.keys.data import check_range, range_options
from kvstore.cli.progress import ProgressLine
from kvstore.cli.records import field, readable, shortened
from kvstore.cli.render import note, print_json, warn
from kvstore.cli.target import Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.remote.overload import patiently
from kvstore.system.threads import in_daemon_thread

if TYPE_CHECKING:
    from kvstore.client import Client

DESCRIBE_SECONDS = 3.0
HISTORY_WARNING_SECONDS = 300
SAMPLE_WIDTH = 100
LISTED_MAX = 1_000  # skipped keys in the JSON output
_DONE = {"revive": "revived", "overwrite": "overwritten", "delete": "deleted"}
_SKIPPED = {
    "kept": "existing, because of --deleted-only",
    "expired": "whose TTL or lease would have ended by now",
    "leased": "with a lease; --include-leased selects them",
    "workflows": "of workflows; --include-workflows selects them",
    "queues": "of queues; --include-queues selects them",
    "locks": "of locks and elections, which are never rewound",
}


@click.command(
    epilog="Exit codes: 0 done, 1 declined or failed with nothing written, 4 done except for keys that changed "
    "after the preview or were refused, 5 stopped part-way. After 5 or an interruption, repeat the command with the "
    "time that it printed.\n\n"
    '\b\nExamples:\n  kvctl rewind --prefix order/ --to "5m ago" --deleted-only\n'
    "  kvctl rewind --prefix order/ --to 2026-03-01T14:05:00Z --from s3://backups/prod --dry-run"
)
@range_options
@click.option("--all", "all_keys", is_flag=True, help="Rewind every key of the keyspace.")
@click.option("--to", required=True, type=parse_time, metavar="TIME", help='With a zone, or such as "20m ago".')
@click.option("--from", "url", metavar="URL", help="Read the past from this archive. [the shards' history]")
@click.option("--deleted-only", is_flag=True, help="Only revive missing keys; overwrite and delete nothing.")
@click.option("--include-leased", is_flag=True, help="Also rewind keys that had or have a lease.")
@click.option("--include-workflows", is_flag=True, help="Also rewind workflows/, which can make steps run again.")
@click.option("--include-queues", is_flag=True, help="Also rewind queues, which delivers acknowledged messages again.")
@click.option(
    "--consistent/--no-consistent",
    default=True,
    help="Refuse, or accept, a time at which the shards' history may hold only a part of a transaction.",
)
@click.option("--dry-run", is_flag=True, help="Only print the preview.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
@history_option
@storage_options
@kvctl_command
async def rewind(
    target: Target,
    to: datetime,
    url: str | None,
    history: str | None,
    storage: Storage,
    consistent: bool,
    dry_run: bool,
    yes: bool,
    **flags: Any,
) -> None:
    """Return a range of keys to an earlier time.

    Prints a preview, asks, and then writes the difference as ordinary conditional writes. Each key is atomic, but the
    command as a whole is not. A key that changes after the preview is reported and skipped.
    """
    start, end = _range(*(flags.pop(name) for name in ("prefix", "start", "end", "all_keys")))
    if url is None and history is not None:
        raise click.UsageError("--history selects a history of an archive, so it needs --from")
    if url is None and storage.keys is not None:
        warn("without --from, the encryption key is not used")
    if url is not None and not consistent:
        raise click.UsageError("an archive's cut is always one moment: omit --no-consistent")
    if not (yes or dry_run or sys.stdin.isatty()):
        raise click.UsageError("there is no terminal to confirm on: check with --dry-run, and then pass --yes")
    async with target.client() as client:
        with RewindPlan(client, Selection(**flags)) as plan:
            with _previewing(target), ProgressLine("comparing") as progress:
                await client.scan_page(start=start, end=end, limit=1, keys_only=True)  # fails early without access
                async with keeping_history(client, start, end) if url is None else contextlib.nullcontext():
                    keyspace = await _describe(target)
                    if url is None:
                        past = from_history(client, start, end, to, consistent=consistent)
                    else:
                        store = await in_daemon_thread(lambda: storage.open_history(url, history))
                        past = await from_archive(url, store, target.keyspace, start, end, to)
                    async with contextlib.AsyncExitStack() as stack:
                        view = await patiently(lambda: stack.enter_async_context(client.snapshot(start=start, end=end)))
                        await plan.compare(past.states, present_states(client, view), progress)
            asks = bool(plan.writes) and not (yes or dry_run)
            for line in _preview(target, past, plan, to) if asks or not target.json else ():
                click.echo(line, err=target.json or (asks and not sys.stdout.isatty()))
            for warning in _warnings(keyspace, past, plan, client.real_time()):
                warn(warning)
            document = _preview_json(target, past, plan, dry_run=dry_run)
            if asks:
                await confirm(f"Write {counted(plan.writes, 'change')}?")
            if not dry_run:
                rate_limit = keyspace["rate_limit"] if keyspace else 0
                await _write(target, client, plan, past, document, rate_limit=rate_limit)
            elif target.json:
                print_json(document)


def _range(prefix: bytes | None, start: bytes | None, end: bytes | None, all_keys: bool) -> tuple[bytes, bytes]:
    from kvstore.client.keys import range_of

    if all_keys == any(bound is not None for bound in (prefix, start, end)):
        raise click.UsageError("name a range: either --prefix, or --start and --end, or --all")
    check_range(prefix=prefix, start=start, end=end)
    if not (prefix or start or end or all_keys):  # such as from an unset shell variable
        raise click.UsageError("an empty prefix or range selects every key; use --all for that")
    if end and start == end:
        raise click.UsageError("the range is empty")
    return range_of(prefix, start, end)


async def _describe(target: Target) -> documents.Keyspace | None:
    """None if the node cannot list the keyspaces. That needs a meta leader, and a rewind does not."""
    with contextlib.suppress(CommandFailed, TimeoutError):
        async with asyncio.timeout(DESCRIBE_SECONDS), target.rest() as rest:
            rows = await rest.get("/v1/keyspaces", list[documents.Keyspace])
            return next((row for row in rows if row["name"] == target.keyspace), None)
    return None


@contextlib.contextmanager
def _previewing(target: Target) -> Iterator[None]:
    """No failure of the preview has an unknown outcome."""
    try:
        yield
    except KVError as error:
        failed = failure.from_error(error, reading=True)
        if isinstance(error, NotOneMoment):
            failed.hint = "Read an archive with --from, or accept half-applied transactions with --no-consistent"
        elif failed.code == "COMPACTED":
            failed.hint = "Choose a later time, or read an archive with --from"
        elif failed.code == "NOT_FOUND":
            failed.hint = f"To bring back a deleted keyspace, use kvctl restore URL --at TIME --only {target.keyspace}"
        raise failed from None
    except ScratchFailed as error:
        raise CommandFailed("DISK", str(error)) from None


def _preview(target: Target, past: Past, plan: RewindPlan, to: datetime) -> Iterator[str]:
    yield f"rewind keyspace {target.keyspace} to {format_ms(past.moment_ms)}"
    if past.source == "history":
        yield "source: the shards' history"
    else:
        yield f"source: the archive's last cut at or before {format_ms(to_ms(to))}"
    for outcome in (*ACTIONS, *SKIPS):
        number, samples = plan.counts[outcome], plan.samples[outcome]
        if outcome in ACTIONS:
            yield f"{outcome} {counted(number, 'key')}"
        elif number:
            yield f"skip {counted(number, 'key')} {_SKIPPED[outcome]}"
        yield from (f"    {shortened(key, SAMPLE_WIDTH)}" for key in samples)
        if number > len(samples):
            yield f"    ... and {number - len(samples):,} more"
    yield f"unchanged: {counted(plan.counts['unchanged'], 'key')}"


def _preview_json(target: Target, past: Past, plan: RewindPlan, *, dry_run: bool) -> dict[str, Any]:
    return {
        "keyspace": target.keyspace,
        "to": format_ms(past.moment_ms),
        "source": past.source,
        "dry_run": dry_run,
        "preview": {outcome: plan.counts[outcome] for outcome in (*ACTIONS, "unchanged", *SKIPS)},
        "samples": {outcome: [field("key", key) for key in keys] for outcome, keys in plan.samples.items() if keys},
    }


def _warnings(keyspace: documents.Keyspace | None, past: Past, plan: RewindPlan, clock: float) -> Iterator[str]:
    if keyspace and past.keyspace_number not in (None, keyspace["number"]):
        yield "the cut is of another keyspace with this name: it was deleted and created again, or is another cluster's"
    if past.source == "history" and plan.writes and keyspace and (retained := keyspace["history_seconds"]):
        left = max(0, past.moment_ms / 1_000 + retained - clock)
        if left < HISTORY_WARNING_SECONDS:
            keep = f"kvctl keyspaces set {keyspace['name']} --history 24h"
            yield f"this history expires in about {duration_text(left)}; to keep it for a rerun: {keep}"
    if plan.counts["delete"] == plan.counts.total() > 0:
        yield "the range was empty at that time, so this deletes all its keys"
    if keyspace and plan.writes and 0 < keyspace["quota_bytes"] < keyspace["used_bytes"] + plan.growth_bytes:
        yield f"adding {bytes_text(max(0, plan.growth_bytes))} may exceed the keyspace's quota"


async def _write(
    target: Target, client: Client, plan: RewindPlan, past: Past, document: dict[str, Any], *, rate_limit: int
) -> None:
    listed: list[dict[str, str]] = []

    def report(key: bytes, reason: str) -> None:
        if not target.json:
            note(f"skipped {readable(key)}: {reason}")
        elif len(listed) < LISTED_MAX:
            listed.append(field("key", key) | {"reason": reason})

    run = Rewind(client, report, rate_limit=rate_limit)
    if plan.writes:
        note(f"if this is interrupted, repeat it with --to {document['to']}")
    try:
        with ProgressLine("rewinding", total_keys=plan.writes) as progress:
            await run.run(plan, progress)
    except (KVError, asyncio.CancelledError) as error:
        raise _stopped(error, run, plan, past, listed) from None
    result = _result(run, listed)
    if target.json:
        print_json(document | result)
    elif plan.writes:
        late = run.counts["expired"] + run.counts["gone"]
        done = ", ".join(f"{result[name]:,} {name}" for name in _DONE.values())
        click.echo(f"rewound to {document['to']}: {done}" + (f", {late:,} expired or gone meanwhile" if late else ""))
    else:
        click.echo("nothing to rewind")
    if skipped := result["changed"] + result["refused"]:
        raise CommandFailed(
            "CONFLICT" if result["changed"] else "TOO_LARGE",
            f"skipped {counted(skipped, 'key')}: {result['changed']:,} changed after the preview, "
            f"{result['refused']:,} refused; the others are rewound",
            hint="Check them first: a new run would overwrite those that changed" if result["changed"] else "",
            exit_code=failure.CONFLICT,
        )


def _result(run: Rewind, listed: list[dict[str, str]]) -> dict[str, Any]:
    counts = {_DONE.get(name, name): run.counts[name] for name in (*ACTIONS, "expired", "gone", "changed", "refused")}
    return counts | {"skipped": listed}


def _stopped(
    error: BaseException, run: Rewind, plan: RewindPlan, past: Past, listed: list[dict[str, str]]
) -> CommandFailed:
    if isinstance(error, KVError):
        failed = failure.from_error(error)
        failed.exit_code = failure.UNKNOWN if run.written or not error.definite else failure.FAILED
    else:
        failed = CommandFailed("INTERRUPTED", "stopped by Ctrl-C", exit_code=failure.INTERRUPTED)
        failed.fields["unknown_outcome"] = True  # of the writes in flight
    failed.message = f"{failed.message.rstrip('.')}; confirmed {run.written:,} of {counted(plan.writes, 'change')}"
    advice = ["Raise the quota" if isinstance(error, QuotaExceeded) else failed.hint.rstrip(".")]
    advice.append(f"repeat the command with --to {format_ms(past.moment_ms)}")
    if past.source == "history":
        advice[-1] += " while the history lasts (kvctl keyspaces set --history extends it)"
    failed.hint = "; ".join(filter(None, advice))
    failed.fields |= {"to": format_ms(past.moment_ms), **_result(run, listed)}
    return failed
