"""The files under deploy/, the metrics that they may name, and the commands that the manual prints for them."""

import re
import shutil
import subprocess
from pathlib import Path

from prometheus_client.metrics_core import Metric

from kvstore.server.metrics import Metrics
from kvstore.workflows.metrics import WorkerMetrics

ROOT = Path(__file__).parent.parent.parent
DEPLOY = ROOT / "deploy"
ALERTS, WORKER_ALERTS = (DEPLOY / "prometheus" / "alerts.yml").read_text().split("  - name: kvstore-workers\n")
ALERT_NAMES = re.findall(r"- alert: (\w+)", ALERTS)
DASHBOARDS = sorted((DEPLOY / "grafana" / "dashboards").glob("*.json"))


def families() -> list[Metric]:
    """All that a node or worker shows; of the labelled ones, one child each."""
    metrics = Metrics(node="n1", process=True)
    metrics.count_stream("mutate", "OK")
    metrics.count_http(method="GET", route="/v1/kv", status=200, code="OK", seconds=0.01)
    worker = WorkerMetrics(["order"])
    worker.record_step("charge", "completed", 0.01)
    return [*metrics.registry.collect(), *worker.registry.collect()]


def sample_names() -> set[str]:
    names = set()
    for family in families():
        if family.type == "counter":
            names.add(f"{family.name}_total")
        elif family.type == "histogram":
            names |= {f"{family.name}_{part}" for part in ("bucket", "count", "sum")}
        else:
            names.add(family.name)
    return names


def promtool(*arguments: str, given: bytes = b"", folder: Path = DEPLOY / "prometheus") -> str:
    ended = subprocess.run(["promtool", *arguments], cwd=folder, input=given, capture_output=True, check=False)
    said = (ended.stdout + ended.stderr).decode()
    assert ended.returncode == 0, said
    return said


def generations() -> list[list[str]]:
    """Return the Compose commands that are installed on this machine."""
    found = []
    for command in (["docker", "compose"], ["docker-compose"]):
        if shutil.which(command[0]) is None:
            continue
        said = subprocess.run([*command, "version"], capture_output=True, text=True, timeout=30, check=False)
        if said.returncode == 0:
            found.append(command)
    return found


def printed(page: str) -> str:
    """The page's block of commands that starts containers."""
    blocks = re.findall(r"^```\w*\n(.*?)^```$", (ROOT / "docs" / page).read_text(), re.MULTILINE | re.DOTALL)
    (block,) = [one for one in blocks if "docker compose up" in one]
    return block
