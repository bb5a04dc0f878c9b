"""Run benchmarks and print Markdown tables. A failed subject does not stop the others."""

import argparse
import asyncio
import resource
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from benchmarks import etcd, h2load, report
from benchmarks.run import ROOT, Run
from benchmarks.subjects import SUBJECTS, Subject

GRACE_SECONDS = 120  # a subject fails after twice its estimate plus this
QUICK_SHARE, SMOKE_SECONDS = 0.5, 12
ON_REQUEST = ("large", "soak", "regression")


def program(name: str) -> Path:
    if found := shutil.which(name):
        return Path(found).absolute()
    raise argparse.ArgumentTypeError(f"{name} is not an executable")


def make_parser() -> argparse.ArgumentParser:
    listing = "\n".join(f"  {name:14}{one.seconds:4} s  {one.about}" for name, one in SUBJECTS.items())
    parser = argparse.ArgumentParser(
        "python -m benchmarks",
        description=__doc__,
        epilog=f"subjects:\n{listing}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(scale="full")
    parser.add_argument("subjects", nargs="*", metavar="SUBJECT", help="[default: all except large, soak, regression]")
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--quick", dest="scale", action="store_const", const="quick", help="one round, less data")
    size.add_argument("--smoke", dest="scale", action="store_const", const="smoke", help="only check the benchmark")
    parser.add_argument("--folder", type=Path, help="data directory, on a real disk [default: a temporary one]")
    parser.add_argument("--publish", action="store_true", help="update benchmarks/published/ and the pages of results")
    parser.add_argument("--into", type=Path, default=ROOT, metavar="DIR", help="publish into a copy in this directory")
    parser.add_argument("--against", metavar="COMMIT", help="the commit or checkout that regression compares with")
    parser.add_argument("--temporal", type=program, help="the Temporal CLI; adds Temporal to workflows")
    parser.add_argument(
        "--postgres", type=lambda name: program(f"{name}/initdb").parent, help="PostgreSQL's bin directory; adds DBOS"
    )
    parser.add_argument("--nats", type=program, help="nats-server 2.10 or newer; adds JetStream to queues")
    parser.add_argument(
        "--sdk-python", type=program, default=sys.executable, help="a Python with temporalio, dbos, nats-py and uvloop"
    )
    return parser


def refusal(options: argparse.Namespace) -> str | None:
    """Why these options cannot be run. Checked before anything is measured."""
    if unknown := [name for name in options.subjects if name not in SUBJECTS]:
        return f"unknown subject {unknown[0]!r}: choose from {', '.join(SUBJECTS)}"
    if ("regression" in options.subjects) != bool(options.against):
        return "the subject regression and --against need each other"
    if (needing := [name for name in options.subjects if SUBJECTS[name].uses_h2load]) and not h2load.installed():
        return f"{needing[0]} needs h2load on PATH: install the package {h2load.PACKAGE}, or name other subjects"
    folder = options.folder or Path(tempfile.gettempdir())
    if not folder.is_dir():
        return f"{folder} is not a directory"
    if options.scale != "smoke" and report.file_system(folder) == "tmpfs":
        return f"{folder} is on tmpfs, where fsync is free: pass --folder with a directory on a disk"
    if not options.publish:
        return None
    if options.against:
        return "the subject regression is not published"
    if unmarked := [name for name in options.subjects if report.page_of(name, options.into) is None]:
        pages = " or ".join(map(str, report.PAGES))
        return f"{pages} needs the markers <!-- begin {unmarked[0]} --> and <!-- end {unmarked[0]} -->"
    if options.scale != "full" and options.into.resolve() == ROOT:
        return "only full runs are published: pass --into DIR to try it on a copy"
    if any(SUBJECTS[name].uses_etcd for name in options.subjects) and not etcd.is_current(etcd.version()):
        return f"publishing needs etcd 3.5 or newer on PATH; found {etcd.version() or 'none'}"
    return None


def estimate(subject: Subject, scale: str) -> float:
    return {"full": subject.seconds, "quick": subject.seconds * QUICK_SHARE, "smoke": SMOKE_SECONDS}[scale]


def run_subject(name: str, options: argparse.Namespace) -> None:
    subject = SUBJECTS[name]
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.folder, ignore_cleanup_errors=True) as folder:
        run = Run(options, Path(folder), etcd.version() if subject.uses_etcd else None)
        conditions = report.Conditions.now(run.folder, run.scale, run.etcd_version)
        with asyncio.Runner(loop_factory=subject.new_loop) as runner:
            tables = runner.run(asyncio.wait_for(subject.measure(run), 2 * subject.seconds + GRACE_SECONDS))
    result = report.Result(conditions, tables)
    print(f"## {name}\n\n{result.markdown()}\n", flush=True)
    if options.publish:
        report.publish(name, result, options.into)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_intermixed_args(arguments)
    default = ["regression"] if options.against else [name for name in SUBJECTS if name not in ON_REQUEST]
    options.subjects = list(dict.fromkeys(options.subjects)) or default
    if reason := refusal(options):
        parser.error(reason)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # some loads open 1,000 connections
    total = sum(estimate(SUBJECTS[name], options.scale) for name in options.subjects)
    print(f"Estimated time on two idle cores: {total / 60:.1f} minutes", file=sys.stderr)
    failed = []
    for name in options.subjects:
        print(f"{name}: about {estimate(SUBJECTS[name], options.scale):.0f} s", file=sys.stderr)
        began = time.monotonic()
        try:
            run_subject(name, options)
        except Exception, BaseExceptionGroup, asyncio.CancelledError, SystemExit:  # all but Ctrl-C
            traceback.print_exc()
            failed.append(name)
        outcome = "FAILED" if name in failed else "done"
        print(f"{name}: {outcome} after {time.monotonic() - began:.0f} s", file=sys.stderr)
    if failed:
        print(f"Failed: {' '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
