"""Checks that deploy/ is consistent with itself and with the code: names, rules, runbooks, dashboards and docs.

The files are parsed and compared. If promtool is installed, it validates the rules, the configuration and a scrape.
"""

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import generate_latest
from prometheus_client.metrics_core import Metric

from kvstore.client import Client
from kvstore.server.api.dashboard.warn_levels import WARN
from kvstore.server.metrics import Metrics
from kvstore.workflows import Worker
from tests.deploy.files import (
    ALERT_NAMES,
    ALERTS,
    DASHBOARDS,
    DEPLOY,
    ROOT,
    WORKER_ALERTS,
    families,
    promtool,
    sample_names,
)
from tests.workflows.simulated import job

WORKER_ALERT_NAMES = re.findall(r"- alert: (\w+)", WORKER_ALERTS)
RUNBOOKS = dict(re.findall(r"- alert: (\w+)\n.*?runbook: docs/(\S+)", ALERTS + WORKER_ALERTS, re.DOTALL))
METRICS_PAGE = ROOT / "docs" / "metrics.md"
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not installed (Debian: apt-get install prometheus)"
)


# -- rules -------------------------------------------------------------------------------------------------------------


@needs_promtool
def test_configuration_and_rules_are_well_formed() -> None:
    promtool("check", "config", "prometheus.yml")
    promtool("check", "rules", "alerts.yml")


@pytest.mark.slow
@needs_promtool
def test_each_rule_fires_when_it_should_and_not_before() -> None:
    promtool("test", "rules", "alerts_test.yml")
    tests = (DEPLOY / "prometheus" / "alerts_test.yml").read_text()
    for name in ALERT_NAMES + WORKER_ALERT_NAMES:
        assert name in tests or any(re.fullmatch(one, name) for one in re.findall(r'=~"([^"]+)"', tests)), name


def test_each_rule_names_a_runbook_that_names_it() -> None:
    assert list(RUNBOOKS) == ALERT_NAMES + WORKER_ALERT_NAMES
    assert [alert for alert, page in RUNBOOKS.items() if alert not in (ROOT / "docs" / page).read_text()] == []


def test_the_manual_lists_each_rule_with_its_runbook() -> None:
    rows = re.findall(r"^\| (Kvstore.*?) \| .*\((.+)\) \|$", (ROOT / "docs" / "alerts.md").read_text(), re.MULTILINE)
    assert {alert: page for alerts, page in rows for alert in alerts.split(", ")} == RUNBOOKS


def test_runbooks_become_links(tmp_path: Path) -> None:
    """Runs the sed command given in docs/alerts.md."""
    (command,) = re.findall(r"^sed -i .*runbook.*$", (ROOT / "docs" / "alerts.md").read_text(), re.MULTILINE)
    rules = tmp_path / "deploy" / "prometheus" / "alerts.yml"
    rules.parent.mkdir(parents=True)
    rules.write_text(ALERTS + WORKER_ALERTS)
    subprocess.run(shlex.split(command), cwd=tmp_path, check=True)
    links = re.findall(r"^ +runbook_url: https://[\w.]+/(\S+)\.html$", rules.read_text(), re.MULTILINE)
    assert [f"{link}.md" for link in links] == list(RUNBOOKS.values())


@pytest.mark.parametrize(
    ("alert", "level"),
    [
        ("KvstoreClockOff", f"> {WARN.clock_ms / 1_000:g}\n"),
        ("KvstoreTimeOff", f"> {WARN.store_time_ms / 1_000:g}\n"),
        ("KvstoreDiskNearlyFull", f"* {1 - WARN.disk_used:g})\n"),
        ("KvstoreLoopStall", f'_bucket{{le="{WARN.stall_ms / 1_000:g}"}}[5m]))'),
        ("KvstoreFsyncSlow", f"> {WARN.fsync_ms / 1_000:g}\n"),
    ],
)
def test_rules_warn_from_where_everything_else_does(alert: str, level: str) -> None:
    """The rules share their thresholds with the dashboard and kvctl, so none fires while those show no problem."""
    (rule,) = re.findall(rf"- alert: {alert}\n +expr: (.*?\n) +for: ", ALERTS, re.DOTALL)
    assert level in rule


def test_rules_ask_for_metrics_that_exist() -> None:
    asked = set(re.findall(r"kvstore_\w+", ALERTS + WORKER_ALERTS))
    assert asked
    assert asked <= sample_names()


def test_the_counters_of_the_worker_rules_start_at_zero() -> None:
    """Otherwise `increase` would miss the first event."""
    sample = Worker(Client("127.0.0.1:1"), [job]).metrics.get_sample_value
    counters = re.findall(r'(kvstore_worker_\w+_total)(?:{outcome="(\w+)"})?(?:\[| )', WORKER_ALERTS)
    assert counters
    for name, outcome in counters:
        labels = {"workflow": "job", "outcome": outcome} if outcome else {"workflow": "job"}
        assert 0 in (sample(name, {"keyspace": "default", **labels}), sample(name, {"keyspace": "default"})), name


# -- dashboards --------------------------------------------------------------------------------------------------------


def panels(dashboard: Path) -> Iterator[dict[str, Any]]:
    yield from (one for one in json.loads(dashboard.read_text())["panels"] if one["type"] != "row")


@pytest.mark.parametrize("dashboard", DASHBOARDS, ids=lambda path: path.stem)
def test_dashboards_are_whole(dashboard: Path) -> None:
    """Panels fit the grid without overlap, use the provisioned data source, and query only metrics that exist."""
    source = re.findall(r"uid: (\S+)", (DEPLOY / "grafana/provisioning/datasources/prometheus.yml").read_text())
    taken: set[tuple[int, int]] = set()
    ids = [one["id"] for one in json.loads(dashboard.read_text())["panels"]]
    assert len(ids) == len(set(ids))
    for panel in panels(dashboard):
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= 24
        cells = {(place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])}
        assert not cells & taken, panel["title"]
        taken |= cells
        for target in panel["targets"]:
            assert [target["datasource"]["uid"]] == source
            assert set(re.findall(r"kvstore_\w+", target["expr"])) <= sample_names(), target["expr"]


def test_dashboards_show_every_metric_of_the_store() -> None:
    """Each exception is listed below with where its information is shown instead."""
    elsewhere = {
        "kvstore_build_info",  # kvctl members
        "kvstore_gossip_packets_total",  # the byte count is shown
        "kvstore_gossip_hints",  # GET /v1/routes
        "kvstore_protection_required",  # kvctl doctor
        "kvstore_gossip_send_errors_total",  # errors are in the log
        "kvstore_storage_automatic_defrags_total",  # the files' sizes are shown, and runs are in the log
        "kvstore_host_restart_age_seconds",  # for doctor; the restarts themselves are shown
    }
    shown = set(re.findall(r"kvstore_\w+", "".join(one.read_text() for one in DASHBOARDS)))
    parts = re.compile(r"_(bucket|count|sum)$")
    declared = {parts.sub("", name) for name in sample_names() if name.startswith("kvstore_")}
    unseen = declared - {parts.sub("", name) for name in shown}
    assert unseen == elsewhere, "give a new metric a panel in deploy/grafana/dashboards, or name it above"


# -- metrics -----------------------------------------------------------------------------------------------------------


@needs_promtool
def test_promtool_finds_nothing_in_a_scrape() -> None:
    metrics = Metrics(node="n1")
    metrics.count_stream("mutate", "OK")
    assert promtool("check", "metrics", given=generate_latest(metrics.registry)) == ""


PAGE_HEAD = """# Metrics

Every node serves these metrics at `GET /metrics`. The number of series does not grow with keys, clients or shards.
The standard `process_*` metrics cover CPU time, memory, file descriptors and the start time.
Workflow metrics come from `kvstore worker --metrics-listen HOST:PORT` instead. Scrape workers in a job of
their own, since the alert rules treat every target of the job `kvstore` as a node.
A queue's consumer has [metrics of its own](queues.md#consumer-loop).
`deploy/` has Grafana dashboards and [alert rules](alerts.md).
`pytest tests/deploy --rewrite` generates this page from `kvstore/server/metrics.py` and `kvstore/workflows/metrics.py`.

| Name and labels | Type | Meaning |
|---|---|---|"""


def page() -> str:
    """Generate the text of docs/metrics.md from the metric definitions."""
    lines = [PAGE_HEAD]
    for family in sorted((one for one in families() if not one.name.startswith("process_")), key=lambda one: one.name):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = family_labels(family)
        meaning = " ".join(family.documentation.split()).replace("|", "\\|")
        lines.append(f"| `{name}{labels}` | {family.type} | {meaning} |")
    return "\n".join(lines) + "\n"


def family_labels(family: Metric) -> str:
    own = getattr(family, "_labelnames", [name for one in family.samples[:1] for name in one.labels if name != "le"])
    return "{" + ",".join(own) + "}" if own else ""


def test_every_metric_is_documented(request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--rewrite"):
        METRICS_PAGE.write_text(page())
    assert METRICS_PAGE.read_text() == page(), "pytest tests/deploy --rewrite, and read the diff"
