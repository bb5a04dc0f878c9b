"""With --require-tools, a skipped test fails unless it lacks Docker, a privilege, outside data or a system feature."""

import re

import pytest

EXCUSED = re.compile(
    r"[Dd]ocker|containers|\broot\b|IPv6|be mounted|/dev/|kernel|Linux|this Python|KVSTORE_(HISTORIES|RAFT_CASES)"
)


def pytest_addoption(parser):
    parser.addoption("--require-tools", action="store_true", help="fail the tests that a missing program would skip")


def _fail_unexcused(config, report):
    if report.skipped and not hasattr(report, "wasxfail") and config.getoption("--require-tools"):
        reason = report.longrepr[2]
        if not EXCUSED.search(reason):
            report.outcome, report.longrepr = "failed", f"{reason} (--require-tools)"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return _fail_unexcused(item.config, (yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _fail_unexcused(collector.config, (yield))
