"""The servers and application processes of the benchmark.

Invariant: servers listen on loopback only, and every process ends with its context.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvstore.system.child_process import tie_to_parent
from kvstore.testing.polling import until
from kvstore.testing.ports import free_port

ROOT = Path(__file__).parents[2]
RESPONSE_SECONDS_MAX = 90.0
RESPONSE_BYTES_MAX = 1 << 26
# Nothing else is inherited, so that the user's settings cannot enable telemetry or select another server.
ENVIRONMENT = {"PATH": os.environ.get("PATH", os.defpath), "TEMPORAL_VERSION_CHECK_DISABLED": "1"}
TEMPORAL_SETTINGS = (
    "frontend.enableServerVersionCheck=false",
    "system.enableEagerWorkflowStart=true",
)


@dataclass(frozen=True)
class Child:
    process: Process
    log: Path

    def failure(self) -> RuntimeError:
        return RuntimeError(f"{self.log.stem} exited:\n{self.log.read_text(errors='replace')[-3000:]}")

    async def logged(self, text: str) -> None:
        async def found() -> bool:
            if self.process.returncode is not None:
                raise self.failure()
            return text.encode() in self.log.read_bytes()

        await until(found, seconds=RESPONSE_SECONDS_MAX)

    async def receive(self) -> Any:
        assert self.process.stdout is not None
        if line := await asyncio.wait_for(self.process.stdout.readline(), RESPONSE_SECONDS_MAX):
            return json.loads(line)
        raise self.failure()

    async def load(self, callers: int, seconds: float) -> list[float]:
        """Call `load.run` in an application process."""
        return list(await self.ask(callers=callers, seconds=seconds))

    async def ask(self, **arguments: object) -> Any:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(arguments).encode() + b"\n")
        return await self.receive()


@contextlib.asynccontextmanager
async def spawn(log: Path, *command: str | Path, stop: int = signal.SIGKILL, **options: Any) -> AsyncIterator[Child]:
    with log.open("ab") as output:
        options = {"stdin": PIPE, "stdout": output, "stderr": output, "cwd": log.parent, "env": ENVIRONMENT, **options}
        process = await asyncio.create_subprocess_exec(*command, preexec_fn=tie_to_parent(), **options)
    try:
        yield Child(process, log)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(stop)
        await asyncio.wait_for(process.wait(), RESPONSE_SECONDS_MAX)


@contextlib.asynccontextmanager
async def application(
    system: str, python: str | Path, address: str, folder: Path, checkout: Path = ROOT
) -> AsyncIterator[tuple[Child, str]]:
    """Yield a ready application process and the version of its SDK. `system` is a name, and optionally modes.

    The process imports kvstore from `checkout`.
    """
    name, *mode = system.lower().split()
    module = f"app_{name}"
    command = (python, "-m", f"{__package__}.{module}", address, *mode)
    options: dict[str, Any] = {
        "cwd": checkout,
        "env": ENVIRONMENT | {"PYTHONPATH": str(ROOT)},
        "limit": RESPONSE_BYTES_MAX,
    }
    async with spawn(folder / f"{module}.log", *command, stdout=PIPE, **options) as child:
        yield child, await child.receive()


@contextlib.asynccontextmanager
async def temporal(program: Path, folder: Path) -> AsyncIterator[str]:
    """Yield the address of a development server on a SQLite file. In its favor, commits do not wait for fsync."""
    port = free_port()
    flags = [
        *("--headless", "--ip=127.0.0.1", f"--port={port}", "--disable-config-file", "--db-filename=temporal.db"),
        *("--sqlite-pragma=journal_mode=WAL", "--sqlite-pragma=synchronous=NORMAL"),
        *(f"--dynamic-config-value={setting}" for setting in TEMPORAL_SETTINGS),
    ]
    async with spawn(folder / "temporal.log", program, "server", "start-dev", *flags) as server:
        await server.logged("Server: ")
        yield f"127.0.0.1:{port}"


@contextlib.asynccontextmanager
async def postgres(programs: Path, folder: Path) -> AsyncIterator[str]:
    """Yield the URL of a new PostgreSQL instance with the default durability."""
    data, log, port = folder / "postgres", folder / "postgres.log", free_port()
    account = _make_data_directory(data)
    async with spawn(log, programs / "initdb", "--no-sync", "-Atrust", "-Ubench", "-EUTF8", data, **account) as initdb:
        if await asyncio.wait_for(initdb.process.wait(), RESPONSE_SECONDS_MAX):
            raise initdb.failure()
    flags = ["--listen_addresses=127.0.0.1", f"--port={port}", "--unix_socket_directories="]
    flags += ["--shared_buffers=256MB", "--max_connections=400"]
    async with spawn(log, programs / "postgres", "-D", data, *flags, stop=signal.SIGQUIT, **account) as server:
        await server.logged("ready to accept connections")
        yield f"postgresql://bench@127.0.0.1:{port}/bench"


@contextlib.asynccontextmanager
async def nats(program: Path, folder: Path, *, syncs: bool) -> AsyncIterator[tuple[str, list[int]]]:
    """Yield the URLs and process ids of three JetStream servers. Unless it `syncs`, it confirms before fsync."""
    clients, routes = ([f"127.0.0.1:{free_port()}" for _ in range(3)] for _ in range(2))
    async with contextlib.AsyncExitStack() as stack:
        children = []
        for number, (client, route) in enumerate(zip(clients, routes, strict=True)):
            settings = {
                "server_name": f"s{number}",
                "listen": client,
                "jetstream": {"store_dir": f"s{number}", **({"sync_interval": "always"} if syncs else {})},
                "cluster": {"name": "bench", "listen": route, "routes": [f"nats://{one}" for one in routes]},
            }
            (file := folder / f"nats{number}.json").write_text(json.dumps(settings))
            children.append(await stack.enter_async_context(spawn(file.with_suffix(".log"), program, "-c", file)))
        for child in children:
            await child.logged("metadata leader")
        yield ",".join(f"nats://{one}" for one in clients), [child.process.pid for child in children]


def _make_data_directory(data: Path) -> dict[str, Any]:
    """Return the subprocess options that select its owner: PostgreSQL does not run as root."""
    data.mkdir()
    if os.geteuid() != 0:
        return {}
    data.parent.chmod(0o711)
    shutil.chown(data, "postgres", "postgres")
    return {"user": "postgres", "group": "postgres", "extra_groups": []}
