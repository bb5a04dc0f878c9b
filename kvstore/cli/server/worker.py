"""`kvstore worker`: executes workflows until it receives a signal."""

import asyncio
import functools
import logging
import math
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import click
from prometheus_client import CollectorRegistry, ProcessCollector, start_http_server
from prometheus_client.core import CounterMetricFamily
from prometheus_client.registry import Collector

from kvstore.base.errors import Invalid, KVError, StartRefused
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.base.keyspace_patterns import is_pattern
from kvstore.cli.durations import parse_seconds, parse_ttl
from kvstore.cli.server import logs
from kvstore.cli.server.worker_check import check_deployment
from kvstore.cli.server.worker_modules import load_hooks, load_object, load_workflows
from kvstore.cli.server.worker_process import WorkerProcess
from kvstore.cli.target import new_event_loop, target_of, target_options
from kvstore.client import forks
from kvstore.remote import failure
from kvstore.server.config.node import split_address
from kvstore.system.queued_output import dropped_lines, queue_stream
from kvstore.workflows.errors import WorkflowError
from kvstore.workflows.worker import CONCURRENCY, CONCURRENCY_MAX, LEASE_SECONDS, SHUTDOWN_SECONDS, Worker

log = logging.getLogger("kvstore.workflows.worker")
_KEYSPACES = click.option(
    "--keyspace",
    "keyspaces",
    metavar="NAME",
    multiple=True,
    default=[DEFAULT_KEYSPACE_NAME],
    envvar="KVCTL_KEYSPACE",
    help="Keyspace to serve, or a pattern such as 'tenant-*', which includes later ones. Repeat it for several.",
)


@click.command(context_settings={"show_default": True})
@click.argument("modules", metavar="MODULE...", nargs=-1, required=True)
@click.option(
    "--concurrency",
    type=click.IntRange(1, CONCURRENCY_MAX),
    default=CONCURRENCY,
    metavar="N",
    help="Runs to execute at once. Waiting runs do not count.",
)
@click.option(
    "--lease-ttl",
    type=parse_ttl,
    default=f"{LEASE_SECONDS:g}s",
    metavar="DURATION",
    help="Time until other workers take over if this one dies.",
)
@click.option(
    "--shutdown-timeout",
    type=parse_seconds,
    default=f"{SHUTDOWN_SECONDS:g}s",
    metavar="DURATION",
    help="Time for running steps to finish after SIGTERM or Ctrl-C.",
)
@click.option("--converter", metavar="MODULE:NAME", help="An object that stores further types in payloads.")
@click.option("--codec", metavar="MODULE:NAME", help="An object that transforms payloads, for example to encrypt them.")
@click.option(
    "--strict/--no-strict",
    default=None,
    help="Pause a run where a value would change. That is the default, except for runs that release 0.6 began.",
)
@click.option("--check", is_flag=True, help="Replay the unfinished runs against this code, change nothing, and exit.")
@click.option("--debug", is_flag=True, help="For a debugger: interrupt no code, and keep the runs while it blocks.")
@click.option("--metrics-listen", metavar="HOST:PORT", help="Serve Prometheus metrics, without authentication.")
@click.option(
    "--log-level", type=click.Choice(["debug", "info", "warning", "error"]), default="info", help="Verbosity."
)
@functools.partial(target_options, outermost=True, keyspace=_KEYSPACES)
def worker(modules: tuple[str, ...], check: bool, metrics_listen: str | None, log_level: str, **options: Any) -> None:
    """Execute the workflows of one or more Python modules.

    MODULE is a name such as shop.orders, looked up in the current directory first, or the path of a file. The worker
    serves every @workflow function that it defines or imports by name, and uses its around_step and lifespan as
    hooks. Logs go to stderr, as JSON with -o json.

    SIGTERM or Ctrl-C lets running steps finish, and hands the runs to other workers. A second signal ends the wait.

    --check exits with 1 if a run would pause, newly fail, swap results or reject a signal, or lacks its version.
    It also lists the runs that go on unchecked, where a strict run would pause or see another value.
    """
    target = target_of(click.get_current_context())
    if len(set(options["keyspaces"])) == 1 and not is_pattern(options["keyspaces"][0]):
        target.keyspace, options["keyspaces"] = options["keyspaces"][0], None
    if not (check or options["debug"]):  # before the modules load, which may hand the streams to loggers of their own
        queue_stream("stdout")
        queue_stream("stderr")
    workflows = [workflow for module in modules for workflow in load_workflows(module)]
    options |= load_hooks(modules)
    for name in ("converter", "codec"):
        if options[name] is not None:
            options[name] = load_object(options[name], f"--{name}")
    try:
        with ExitStack() as stack:
            kv = target.client()
            try:
                instance = Worker(kv, workflows, **options)
            except (ValueError, TypeError, Invalid) as error:
                raise click.UsageError(str(error)) from None
            if not logging.getLogger().handlers:  # a module may have configured logging
                logs.configure(node="worker", form=target.output, level=log_level)
            if check:
                runner = stack.enter_context(asyncio.Runner(loop_factory=new_event_loop))
                is_shared = options["keyspaces"] is not None
                return runner.run(check_deployment(kv, instance, as_json=target.json, is_shared=is_shared))
            if metrics_listen is not None:
                stack.enter_context(_metrics_server(metrics_listen, instance.metrics))
            loop = stack.enter_context(asyncio.Runner(loop_factory=new_event_loop)).get_loop()
            lease_ttl = math.inf if options["debug"] else options["lease_ttl"]  # the process may block for any time
            if code := WorkerProcess(loop, instance, lease_ttl, options["shutdown_timeout"]).run(kv):
                sys.exit(code)
    except WorkflowError as error:
        raise click.UsageError(str(error)) from None
    except (KVError, failure.CommandFailed) as error:
        failed = failure.from_error(error) if isinstance(error, KVError) else error
        click.echo(failed.line().replace("kvctl", "kvstore worker", 1), err=True)
        sys.exit(failed.exit_code)


class _DroppedLines(Collector):
    def collect(self) -> Iterator[CounterMetricFamily]:
        yield CounterMetricFamily("kvstore_output_dropped_lines", "Lines that nobody read.", value=dropped_lines())


@contextmanager
def _metrics_server(address: str, registry: CollectorRegistry) -> Iterator[None]:
    ProcessCollector(registry=registry)
    registry.register(_DroppedLines())
    try:
        host, port = split_address(address)
        server, _ = start_http_server(port, host, registry)
    except (StartRefused, OSError, UnicodeError) as error:
        raise click.BadParameter(str(error), param_hint="--metrics-listen") from None
    forks.track(server.socket)  # a step's child must not keep the port
    log.info("serving metrics at http://%s:%d/metrics", address.rpartition(":")[0], server.server_port)
    with server:
        try:
            yield
        finally:
            server.shutdown()
