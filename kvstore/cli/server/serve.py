"""`kvstore serve`: run one node, or a supervisor of several, until it receives a stop signal.

Invariant: configuration and data directory errors are reported in one line on stderr.
Invariant: SIGHUP reloads the secret file and the TLS files; an invalid file changes nothing.
Invariant: the first SIGTERM or SIGINT transfers leadership and completes requests in flight. A second one exits
           immediately, which is as safe as a crash. A supervised node leaves that to its supervisor.
Invariant: a failed assertion in any callback or task stops the process; asyncio alone would only log it.
Invariant: a crash writes no core dump.

Exit codes: 0 stopped on request, 1 fatal error, 2 refused to start, 75 could not start for a reason that may pass.
"""

import asyncio
import json
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.errors import NodeRemoved, StartRefused, StorageFault
from kvstore.cli.server import logs
from kvstore.cli.server.host_memory import anonymous_bytes
from kvstore.cli.server.initial_credentials import add_credentials
from kvstore.cli.server.root_token_file import reload_root_tokens
from kvstore.cli.server.secret_file import read_secrets
from kvstore.cli.server.settings import SETTINGS, SUPERVISED, ServeSettings, resolve
from kvstore.cli.target import new_event_loop
from kvstore.system import allocator
from kvstore.system.child_process import EXIT_WITH_STDIN, NO_FIRST_START_FILE, start_child
from kvstore.system.core_dumps import disable_core_dumps
from kvstore.system.crash_guard import SERVING_CPU_SECONDS, STARTING_CPU_SECONDS, CrashGuard
from kvstore.system.queued_output import dropped_lines, exit_now, limit_native_waits, queue_stream

if TYPE_CHECKING:
    from kvstore.node import Node
    from kvstore.node.supervisor.host_plan import HostPlan

log = logging.getLogger("kvstore.serve")

RESTART_SECONDS_MIN = 1.0  # between two starts in one process


def _settings_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add a flag for each of SETTINGS. Values stay strings until `resolve` parses them."""
    for setting in reversed(SETTINGS):
        destination = setting.name.replace("-", "_")
        if setting.repeatable:
            add = click.option(
                setting.flag,
                destination,
                metavar=setting.metavar,
                help=setting.help,
                multiple=True,
                callback=lambda _context, _option, values: ",".join(values) if values else None,
            )
        elif setting.metavar:
            add = click.option(setting.flag, destination, metavar=setting.metavar, help=setting.help)
        else:
            add = click.option(setting.flag, destination, is_flag=True, default=None, help=setting.help)
        function = add(function)
    return function


@click.command(
    epilog="Flags can also be set in the environment (--max-value-bytes: KVSTORE_MAX_VALUE_BYTES) or in the --config "
    "file (max-value-bytes = 4096). Flags override the environment, which overrides the file.\n\n"
    "\b\nExamples:\n"
    "  a single-node cluster\n"
    "    kvstore serve --name n1 --data ./n1\n"
    "  bootstrap three nodes (repeat on n2 and n3 with their names and addresses)\n"
    "    kvstore serve --name n1 --data /var/lib/kvstore --listen 10.0.0.1:7001 \\\n"
    "      --root-token-file root-token --tls-ca ca.crt --tls-cert n1.crt --tls-key n1.key \\\n"
    "      --initial-cluster n1=10.0.0.1:7001,n2=10.0.0.2:7001,n3=10.0.0.3:7001\n"
    "  use more cores: four nodes on this machine, on ports 7001 to 7004\n"
    "    kvstore serve --name n1 --data ./n1 --processes 4\n"
    "  join an existing cluster\n"
    "    kvstore serve --name n4 --data /var/lib/kvstore --listen 10.0.0.4:7001 \\\n"
    "      --root-token-file root-token --tls-ca ca.crt --tls-cert n4.crt --tls-key n4.key \\\n"
    "      --join 10.0.0.1:7001",
)
@click.option(
    "--config",
    "config_file",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="TOML configuration file, with flag names as keys.",
)
@_settings_options
def serve(config_file: Path | None, **flags: Any) -> None:
    """Run one node of the store, or several as one host."""
    disable_core_dumps()
    if queue_stream("stderr") is not None:
        limit_native_waits(sys.stderr.fileno())
    inherited = json.loads(os.environ.pop(SUPERVISED, "null"))
    try:
        if not __debug__:
            raise StartRefused("python -O (PYTHONOPTIMIZE) disables assertions that protect the data: run without it")
        settings = resolve(
            flags=inherited or {name.replace("_", "-"): value for name, value in flags.items()},
            variables=os.environ,
            config_file=config_file,
        )
        logs.configure(node=settings.config.name, form=settings.log_format, level=settings.log_level)
        if os.environ.get(EXIT_WITH_STDIN):
            from kvstore.node.supervisor.host_link import follow_parent

            threading.Thread(target=follow_parent, name="parent-watch", daemon=True).start()
        code = _run(settings, supervised=True) if inherited else _run_host(_with_first_start_file(settings))
    except StartRefused as refusal:
        from kvstore.storage.os_limits import is_temporary

        click.echo(f"kvstore: {inherited['name']}: {refusal}" if inherited else f"kvstore: {refusal}", err=True)
        code = os.EX_TEMPFAIL if is_temporary(refusal) else 2  # systemd does not restart after 2
    sys.exit(code)


def _with_first_start_file(settings: ServeSettings) -> ServeSettings:
    """The nodes of a host share it, so it stays the same when --processes changes."""
    from kvstore.server.meta.first_start import default_file

    if settings.config.first_start_file or os.environ.get(NO_FIRST_START_FILE):
        return settings
    file = default_file(settings.config.data, os.environ)
    config = replace(settings.config, first_start_file=file)
    return replace(settings, config=config, values={**settings.values, "first-start-file": str(file)})


async def _start_supervised(plan: HostPlan, place: int) -> asyncio.subprocess.Process:
    # Like the supervisor, a node imports from the working directory only under `python -m`.
    flags = () if getattr(sys.modules["__main__"], "__spec__", None) else ("-P",)
    return await start_child(
        (sys.executable, *flags, "-m", "kvstore.cli", "serve", "--name", plan.nodes[place].name),  # the name is for ps
        stdout=asyncio.subprocess.PIPE,
        variables={SUPERVISED: json.dumps(plan.values(place), default=str)},
        blocked=(signal.SIGHUP,),
    )


def _run_host(settings: ServeSettings) -> int:
    from kvstore.node.supervisor import host_directory

    config = settings.config
    if settings.processes > 1:
        from kvstore.node.supervisor.host_plan import plan_host
        from kvstore.node.supervisor.supervisor import supervise

        plan = plan_host(config, settings.processes, settings.values)
        with host_directory.locked(config.data, name=config.name, processes=settings.processes):
            return asyncio.run(supervise(plan, partial(_start_supervised, plan)))
    if not host_directory.is_divided(config.data):
        return _run(settings)
    with host_directory.locked(config.data, name=config.name, processes=1):
        host_directory.divide(config.data)
        return _run(replace(settings, config=replace(config, data=host_directory.node_directory(config.data, 1))))


def _run(settings: ServeSettings, *, supervised: bool = False) -> int:
    from kvstore.node.supervisor.host_directory import mark_removed
    from kvstore.server.api.http.open_files import prepare_open_files
    from kvstore.storage.os_limits import explain_limit

    for warning in settings.warnings:
        log.warning(warning)
    prepare_open_files()
    allocator.share_one_heap()
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            return runner.run(run_node(settings, supervised=supervised))
    except NodeRemoved:
        if supervised:
            mark_removed(settings.config.data)
        raise
    except (OSError, MemoryError, RuntimeError) as error:
        if limit := explain_limit(error, settings.config.data):
            raise StartRefused(limit) from error
        raise


async def run_node(settings: ServeSettings, *, supervised: bool = False) -> int:
    """Start, serve, stop. Gives the exit code; raises StartRefused. A damaged file is repaired by starting again."""
    from kvstore.node import Node

    node = Node(settings.config)
    node.crash_guard = guard = CrashGuard()
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    _on_signals(stop, supervised=supervised)
    stop_requested = asyncio.create_task(stop.wait(), name="stop-signal")
    try:
        while True:
            loop.set_exception_handler(partial(_on_unhandled, node))
            if supervised or settings.secret_file or settings.root_token_file or settings.config.tls_cert:
                _on_hangup(node, settings.secret_file, settings.root_token_file)
            began = loop.time()
            await _serve(node, guard, stop_requested, settings, supervised=supervised)
            guard.limit(0)
            if not stop.is_set():
                await asyncio.wait([stop_requested], timeout=began + RESTART_SECONDS_MIN - loop.time())
            if stop.is_set():
                log.info("stopped")
                return 0
            log.warning("starting again to repair the data directory")
            node = node.successor()
    finally:
        guard.limit(0)
        stop_requested.cancel()


async def _serve(
    node: Node, guard: CrashGuard, stop_requested: asyncio.Future[Any], settings: ServeSettings, *, supervised: bool
) -> None:
    """Run the node until it has stopped, on request or because a file is damaged."""
    from kvstore.node.supervisor.host_link import attend, start
    from kvstore.system.collector import Collector

    starting = asyncio.create_task(start(node) if supervised else node.start(), name="start")
    await _first_of(starting, stop_requested, node.fatal)
    await _die_if_failed(node)
    if not starting.done():
        starting.cancel()  # start() cleans up when cancelled
        await asyncio.wait([starting])
        return
    starting.result()
    node.metrics.add_gauge("kvstore_output_dropped_lines", lambda: {"": dropped_lines()})
    memory = node.multiraft.environment.memory
    memory.anonymous_bytes = anonymous_bytes
    end_collector = Collector(node.metrics.gc_seconds.observe).begin()
    guard.limit(SERVING_CPU_SECONDS)
    log.info("serving", extra={"address": node.address})
    async with asyncio.TaskGroup() as tasks:
        attending = tasks.create_task(attend(node)) if supervised else None
        release = allocator.release_under_pressure(anonymous_bytes, memory.budget, memory.lasting_tls.shed)
        releasing = tasks.create_task(release)
        adding = tasks.create_task(add_credentials(node, settings.initial_credentials))
        await _first_of(stop_requested, node.fatal)
        releasing.cancel()
        adding.cancel()
        if attending is not None:
            attending.cancel()
    await _die_if_failed(node)
    if not node.fatal.done():  # otherwise a writer thread may never finish
        guard.limit(STARTING_CPU_SECONDS)
    await node.stop()
    end_collector()


async def _first_of(*futures: asyncio.Future[Any]) -> None:
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


def _on_unhandled(node: Node, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle an exception that escaped from a callback or task."""
    loop.default_exception_handler(context)
    error = context.get("exception")
    # A failed asyncio protocol only loses its connection; the node code it calls has its own fail-stop guard.
    if isinstance(error, AssertionError | StorageFault) and "protocol" not in context:
        node.on_fatal(error)


async def _die_if_failed(node: Node) -> None:
    """Exit immediately after a failed fsync or assertion, because a graceful stop could write more data.

    A node rejected by its cluster instead stops cleanly and raises StartRefused.
    """
    from kvstore.storage.errors import FileDamaged
    from kvstore.storage.format_file import is_gone
    from kvstore.storage.os_limits import REMOVED, explain_limit

    if not node.fatal.done():
        return
    error = node.fatal.result()
    if isinstance(error, StartRefused):
        await node.stop()
        raise error
    if is_gone(node.config.data):
        # A new start would form an empty cluster, so tell the supervisor not to try one.
        log.critical("%s: %s", node.config.data, REMOVED)
        exit_now(2)
    if isinstance(error, FileDamaged):
        return
    log.critical("fatal error, exiting", exc_info=None if explain_limit(error, node.config.data) else error)
    exit_now(1)


def _on_signals(stop: asyncio.Event, *, supervised: bool) -> None:
    def on_signal(number: signal.Signals) -> None:
        if stop.is_set() and supervised:
            return  # a signal to every process of a service arrives twice: directly, and from the supervisor
        if stop.is_set():
            log.warning("second signal: exiting immediately", extra={"signal": number.name})
            exit_now(128 + number)
        log.info("stopping", extra={"signal": number.name})
        stop.set()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal, number)


def _on_hangup(node: Node, secret_file: Path | None, root_token_file: Path | None) -> None:
    def on_hangup() -> None:
        if node.tls is not None:
            node.tls.request_reload()
        if root_token_file is not None:
            reload_root_tokens(root_token_file, node.set_root_tokens)
        if secret_file is None:
            return
        try:
            secrets = read_secrets(secret_file)
        except ValueError as error:
            log.error("cluster secret not reloaded, keeping the current one: %s", error)
            return
        node.set_secrets(secrets)
        log.info("cluster secret reloaded", extra={"file": str(secret_file), "accepted": len(secrets)})

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, on_hangup)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])  # a supervisor starts its nodes with it blocked
