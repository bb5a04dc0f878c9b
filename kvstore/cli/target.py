"""Options and error handling shared by all kvctl commands.

Shared options are accepted before or after the subcommand; the later value wins.

Invariant: `Target` is complete before a command runs, and `run` turns every store or network error into one line and an
           exit code.
"""

import functools
import math
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click

from kvstore.base.errors import KVError
from kvstore.base.ids import DEFAULT_KEYSPACE_NAME
from kvstore.cli.render import note, to_json
from kvstore.cli.startup import importing, skip_last_collection
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed

if TYPE_CHECKING:
    import asyncio

    from kvstore.client import Client
    from kvstore.client.credentials import Credentials
    from kvstore.remote.rest import Report, Rest


OPERATION_SECONDS = 10.0
DEFAULT_ENDPOINTS = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003"
_READ_ONLY_COMMANDS = frozenset(
    ("get", "scan", "export", "take", "verify", "survey", "plan", "top", "doctor", "explain", "status", "members",
     "keyspaces", "shards", "routes", "operators", "settings", "list", "whoami", "count", "watch", "history",
     "show", "ls", "stats", "dead", "report", "time", "can-stop", "check", "schedules")
)  # fmt: skip
_CREDENTIAL_FILES = {
    "token_file": "File that holds the access token. [default: the token in KVCTL_TOKEN]",
    "ca_file": "CA certificate that verifies the nodes; turns TLS on.",
    "cert_file": "Client certificate, as an alternative to a token.",
    "key_file": "Private key of the client certificate.",
}


class NumberRange(click.FloatRange):
    """Refuses NaN, which passes every range check."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail(f"{value!r} is not a number", param, ctx)
        return number


@dataclass
class Target:
    """The shared options. `timeout` is in seconds and includes retries; None selects the command's default."""

    addresses: tuple[str, ...] = ()  # the endpoints as given, with or without a scheme
    keyspace: str = DEFAULT_KEYSPACE_NAME
    has_keyspace: bool = False  # whether an option or the environment has chosen it
    output: str = "table"
    timeout: float | None = None
    token_file: str | None = None
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    token: str | None = field(default=None, repr=False)  # the content of a token file that can be read only once
    restores: bool = False  # see Credentials

    @property
    def json(self) -> bool:
        return self.output == "json"

    @functools.cached_property
    def credentials(self) -> Credentials:
        from kvstore.client.credentials import Credentials

        credentials = self._build(Credentials)
        credentials.restores = self.restores
        return credentials

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The endpoints as URLs, for requests. Another client gets `addresses`, or `Rest.addresses`."""
        return tuple(dict.fromkeys(self.credentials.url(one.rpartition("://")[2]) for one in self.addresses))

    def client(self) -> Client:
        with importing():
            from kvstore.client import Client
            from kvstore.client.client import for_restore

        client = self._build(Client, keyspace=self.keyspace, timeout=self.timeout or OPERATION_SECONDS)
        return for_restore(client) if self.restores else client

    def _build[R](self, kind: Callable[..., R], **options: Any) -> R:
        files = {name: getattr(self, name) for name in _CREDENTIAL_FILES}
        token = (self.token or os.environ.get("KVCTL_TOKEN") or None) if self.token_file is None else None
        try:
            return kind(self.addresses, token=token, **files, **options)
        except ValueError as error:
            raise CommandFailed("INVALID", str(error), exit_code=failure.USAGE) from None

    def for_children(self) -> Target:
        """A copy that also works in child processes, which cannot read this one's pipes and descriptors."""
        copy = replace(self)
        for name in _CREDENTIAL_FILES:
            path = getattr(self, name)
            if path is None or not (path.startswith(("/dev/stdin", "/dev/fd/", "/proc/self/")) or Path(path).is_fifo()):
                continue
            if name != "token_file":
                raise click.UsageError(f"--{name.replace('_', '-')} must be a regular file for several processes")
            copy.token_file = None
        if copy.token_file != self.token_file:
            copy.token = self.credentials.headers()["Authorization"].removeprefix("Bearer ")
        return copy

    def rest(self, *, seconds: float = OPERATION_SECONDS) -> Rest:
        from kvstore.remote.rest import Rest

        return Rest(self.endpoints, timeout=self.timeout or seconds, credentials=self.credentials)

    @asynccontextmanager
    async def report(self, *, seconds: float = OPERATION_SECONDS) -> AsyncIterator[Report]:
        """For a command that only reports. With --timeout, even a node that seems frozen gets that long."""
        from kvstore.remote.rest import Report

        timeout, is_patient = self.timeout or seconds, self.timeout is not None
        async with Report(self.endpoints, timeout=timeout, credentials=self.credentials, is_patient=is_patient) as rest:
            yield rest
        if rest.passed_over and not self.json:
            note(f"no answer from {', '.join(rest.passed_over)}; another endpoint was asked")


def parse_endpoints(text: str) -> tuple[str, ...]:
    """`http[s]://HOST:PORT` or just HOST:PORT, separated by commas. Raises click.BadParameter."""
    endpoints = []
    for part in filter(None, (part.strip() for part in text.split(","))):
        url = part if "://" in part else f"http://{part}"
        try:
            split = urlsplit(url)
            (split.hostname or "").encode("idna")  # refuses empty and overlong labels
            usable = split.scheme in ("http", "https") and bool(split.hostname) and split.port is not None
        except ValueError:
            usable = False
        if not usable:
            raise click.BadParameter(f"{part!r} is not http://HOST:PORT")
        endpoints.append(f"{split.scheme}://{split.netloc}" if "://" in part else split.netloc)
    if not endpoints:
        raise click.BadParameter("no endpoint given")
    return tuple(dict.fromkeys(endpoints))


def _set_endpoints(context: click.Context, _: click.Parameter, value: str | None) -> None:
    if value is not None:
        target_of(context).addresses = parse_endpoints(value)


def _set_keyspace(context: click.Context, _: click.Parameter, value: str | None) -> None:
    if value is not None:
        target = target_of(context)
        target.keyspace, target.has_keyspace = value, True


def _set(name: str) -> Callable[[click.Context, click.Parameter, Any], None]:
    def store(context: click.Context, _: click.Parameter, value: Any) -> None:
        if value is not None:
            setattr(target_of(context), name, value)

    return store


def target_of(context: click.Context) -> Target:
    """The one Target of this run, made at the outermost command."""
    return context.ensure_object(Target)


def target_options[FC: Callable[..., Any] | click.Command](
    function: FC, *, outermost: bool = False, keyspace: Callable[[FC], FC] | None = None
) -> FC:
    """Add the shared options. Only the outermost command reads the environment; subcommands override it.

    `keyspace` replaces that option.
    """
    decorators = (
        click.option(
            "--endpoints",
            metavar="URL,...",
            envvar="KVCTL_ENDPOINTS" if outermost else None,
            default=DEFAULT_ENDPOINTS if outermost else None,
            show_default="KVCTL_ENDPOINTS, or the nodes of kvstore dev" if outermost else False,
            callback=_set_endpoints,
            expose_value=False,
            help="Addresses of one or more nodes; the rest are discovered. "
            "Beyond loopback, a token turns TLS on unless they say http://.",
        ),
        keyspace
        or click.option(
            "--keyspace",
            metavar="NAME",
            envvar="KVCTL_KEYSPACE" if outermost else None,
            callback=_set_keyspace,
            expose_value=False,
            help="Keyspace to use. [default: default]",
        ),
        click.option(
            "-o",
            "--output",
            type=click.Choice(["table", "json"]),
            callback=_set("output"),
            expose_value=False,
            help="Output format. [default: table]",
        ),
        click.option(
            "--timeout",
            type=NumberRange(min=0.01, max=3600),
            metavar="SECONDS",
            callback=_set("timeout"),
            expose_value=False,
            help="Timeout per operation, including retries. If given, it also ends a watch. "
            "[default: 10; 70 for cluster changes]",
        ),
        *(
            click.option(
                f"--{name.replace('_', '-')}",
                metavar="FILE",
                envvar=f"KVCTL_{name.upper()}" if outermost else None,
                callback=_set(name),
                expose_value=False,
                help=text,
            )
            for name, text in _CREDENTIAL_FILES.items()
        ),
    )
    for decorate in reversed(decorators):
        function = decorate(function)
    return function


def kvctl_command(function: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Make a coroutine of (target, arguments...) the body of a click command with the shared options."""

    @functools.wraps(function)
    def body(**arguments: Any) -> None:
        target = target_of(click.get_current_context())
        run(target, lambda: function(target, **arguments))

    return target_options(body)


def run(target: Target, body: Callable[[], Awaitable[None]]) -> None:
    """Run the body on a new event loop and map its errors to exit codes."""
    with importing():
        import asyncio  # deferred, to keep --help fast

        from kvstore.cli.messages import print_messages

    print_messages()
    skip_last_collection()
    try:
        with asyncio.Runner(loop_factory=new_command_loop) as runner:
            runner.run(_as_coroutine(body))
        sys.stdout.flush()  # exit code 0 also claims that the result was written
    except CommandFailed as failed:
        if failed.exit_code == failure.UNKNOWN and _only_reads():
            failed.exit_code = failure.FAILED
        stop(target, failed)
    except KVError as error:
        stop(target, failure.from_error(error, reading=_only_reads()))
    except KeyboardInterrupt:
        stop(target, CommandFailed("INTERRUPTED", "stopped by Ctrl-C", exit_code=failure.INTERRUPTED))
    except BrokenPipeError:
        sys.stderr.close()  # the reader has exited (kvctl scan | head): stay silent, also at exit
        sys.exit(failure.FAILED if _only_reads() else failure.UNKNOWN)
    except click.ClickException, click.Abort, click.exceptions.Exit:
        raise
    except Exception as error:
        stop(target, _unhandled(error))


def _only_reads() -> bool:
    """Invariant: a command that changes no data never exits with 5; one that does never with 1 for lost output."""
    context = click.get_current_context()
    if context.command.name == "ttl":
        return context.params["seconds"] is None and not context.params["remove"]
    return context.command.name in _READ_ONLY_COMMANDS or bool(context.params.get("dry_run"))


def _unhandled(error: Exception) -> CommandFailed:
    if isinstance(error, ModuleNotFoundError):
        return CommandFailed("UNSUPPORTED", f"this command needs the module {error.name}, which is not available here")
    if (known := _storage_failure(error)) is not None:
        return known
    if isinstance(error, UnicodeEncodeError):
        return CommandFailed("INVALID", f"{error.object!r} is not valid text", exit_code=failure.USAGE)
    if isinstance(error, OSError):
        failed = CommandFailed("IO_ERROR", failure.describe_os_error(error))
    elif os.environ.get("KVCTL_TRACEBACK"):
        raise error
    else:
        hint = "Check the arguments and that the endpoints are kvstore nodes; KVCTL_TRACEBACK=1 prints details"
        failed = CommandFailed("UNEXPECTED", f"{type(error).__name__}: {error}", hint=hint)
    # Exit code 1 promises that nothing changed, but printing the result can fail after a write.
    if not _only_reads():
        failed.message += "; the command may have taken effect"
        failed.exit_code = failure.UNKNOWN
    return failed


def _storage_failure(error: Exception) -> CommandFailed | None:
    from kvstore.backup_format.frames import BackupDamaged
    from kvstore.backups.backup.encryption import KeyMismatch
    from kvstore.backups.backup.store import StoreError  # deferred, to keep startup fast

    if isinstance(error, KeyMismatch):
        return CommandFailed(error.code, str(error), hint=error.hint)
    if isinstance(error, BackupDamaged | StoreError):
        return CommandFailed("STORAGE" if isinstance(error, StoreError) else "DAMAGED", str(error))
    return None


def new_event_loop() -> asyncio.AbstractEventLoop:
    """A uvloop loop where that is installed, otherwise the standard one."""
    try:
        import uvloop
    except ImportError:
        import asyncio

        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def new_command_loop() -> asyncio.AbstractEventLoop:
    """The loop of a kvctl command."""
    loop = new_event_loop()
    loop.set_exception_handler(_on_loop_error)
    return loop


def _on_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """If a connection attempt is cancelled just as its TLS handshake ends, uvloop still writes to the closed socket,
    or leaves the handshake's error in a future that nothing reads.

    That is common when CPU is short. The request has its own outcome, so the loop's traceback adds nothing.
    """
    import asyncio
    import ssl

    error = context.get("exception")
    is_tls = type(context.get("protocol")).__name__ == "SSLProtocol"  # uvloop does not export the class
    is_unread = type(context.get("future")) is asyncio.Future and isinstance(error, ssl.SSLError)
    if not (is_unread or (is_tls and isinstance(error, RuntimeError))):
        loop.default_exception_handler(context)


async def _as_coroutine[R](body: Callable[[], Awaitable[R]]) -> R:
    return await body()


def stop(target: Target, failed: CommandFailed) -> None:
    """Print the failure and exit."""
    line = to_json(failed.json()).decode() if target.json else failed.line()
    note(line)  # an unwritable stderr must not change the exit code
    sys.exit(failed.exit_code)
