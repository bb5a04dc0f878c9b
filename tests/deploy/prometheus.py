"""Runs a real Prometheus (Debian package `prometheus`) that scrapes a cluster, evaluates rules and answers queries.

Invariant: leaving the context stops the process and deletes its data.
"""

import asyncio
import json
import shutil
import socket
import time
import urllib.parse
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from kvstore.testing.polling import until
from tests.deploy.fetch import get_json

START_SECONDS_MAX = 20.0


def prometheus_missing() -> str:
    """Return the reason why Prometheus is unavailable, or "" if it is installed."""
    lacking = [tool for tool in ("prometheus", "promtool") if shutil.which(tool) is None]
    return f"{' and '.join(lacking)} not installed (Debian: apt-get install prometheus)" if lacking else ""


def _free_port() -> int:
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        port: int = one.getsockname()[1]
        return port


class Prometheus:
    def __init__(
        self, folder: Path, targets: Mapping[str, str], rules: str = "groups: []\n", *, config: Path | None = None
    ) -> None:
        """`targets` maps each `instance` label to HOST:PORT. `rules` is the text of a rule file. If `config` is given,
        that file is used unchanged instead of both."""
        self._folder = folder
        self._targets = targets
        self._rules = rules
        self._config = config
        self._port = _free_port()
        self._process: asyncio.subprocess.Process | None = None

    async def __aenter__(self) -> Self:
        config = self._config or self._write_config()
        with (self._folder / "log").open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                "prometheus",
                f"--config.file={config}",
                f"--storage.tsdb.path={self._folder / 'data'}",
                f"--web.listen-address=127.0.0.1:{self._port}",
                "--log.level=warn",
                stderr=log,
            )
        try:
            await until(self._is_up, seconds=START_SECONDS_MAX, interval=0.1)
        except BaseException:
            await self._end()
            raise
        return self

    def _write_config(self) -> Path:
        (self._folder / "rules.yml").write_text(self._rules)
        groups = [{"targets": [address], "labels": {"instance": name}} for name, address in self._targets.items()]
        config = {  # JSON is valid YAML
            "global": {"scrape_interval": "500ms", "evaluation_interval": "500ms", "scrape_timeout": "500ms"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "kvstore", "static_configs": groups}],
        }
        path = self._folder / "prometheus.yml"
        path.write_text(json.dumps(config))
        return path

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._end()

    async def _end(self) -> None:
        assert self._process is not None
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()

    async def _is_up(self) -> bool:
        try:
            return bool(await self.query("up == 1" if self._targets else "vector(1)"))
        except OSError:
            assert self._process is not None
            assert self._process.returncode is None, (self._folder / "log").read_text()
            return False

    async def _get(self, path: str) -> Any:
        return (await asyncio.to_thread(get_json, f"http://127.0.0.1:{self._port}{path}", 5))["data"]

    async def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the samples of an instant query. Raises HTTPError if the expression is invalid."""
        found: list[dict[str, Any]] = (await self._get(f"/api/v1/query?query={urllib.parse.quote(expression)}"))[
            "result"
        ]
        return found

    async def wait_samples(self, expression: str, *, seconds: float = 30.0) -> None:
        """Wait until the query has had samples in the last minute. A scrape that times out makes a node's series
        stale, and on a busy machine many do in a row."""

        async def has_samples() -> bool:
            now = time.time()
            arguments = urllib.parse.urlencode({"query": expression, "start": now - 60, "end": now, "step": 0.25})
            return bool((await self._get(f"/api/v1/query_range?{arguments}"))["result"])

        try:
            await until(has_samples, seconds=seconds, interval=0.1)
        except TimeoutError:
            raise AssertionError(f"no samples for {expression}") from None

    async def instances(self) -> set[str]:
        """Return the `instance` labels of all active scrape targets, whether up or down."""
        return {one["labels"]["instance"] for one in (await self._get("/api/v1/targets"))["activeTargets"]}

    async def firing(self) -> set[tuple[str, str]]:
        """Return (alert name, instance or "") for each firing alert."""
        alerts = (await self._get("/api/v1/alerts"))["alerts"]
        return {
            (one["labels"]["alertname"], one["labels"].get("instance", ""))
            for one in alerts
            if one["state"] == "firing"
        }

    async def wait_firing(self, alert: str, instance: str = "", *, seconds: float = 30.0) -> None:
        async def fires() -> bool:
            return (alert, instance) in await self.firing()

        await until(fires, seconds=seconds, interval=0.1, what=f"{alert} fires")

    async def wait_quiet(self, *alerts: str, seconds: float = 30.0) -> None:
        async def quiet() -> bool:
            return not {name for name, _ in await self.firing()} & set(alerts)

        await until(quiet, seconds=seconds, interval=0.1)
