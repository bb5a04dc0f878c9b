"""The pytest options that `.ci/run` uses to run a batch of a share, and to store durations."""

from collections import defaultdict
from collections.abc import Generator

import pytest

from tests.ci import durations
from tests.ci.durations import Row, digest_of, file_of, unit_of


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--leave-out", action="append", default=[], help="a test's whole id; --deselect takes a prefix")
    parser.addoption("--allow-empty", action="store_true", help="succeed if the files have no test that is selected")
    parser.addoption("--store-durations", action="store_true", help=f"store those of the files in {durations.FILE}")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--store-durations") and not hasattr(config, "workerinput"):  # workers send their reports
        config.pluginmanager.register(Recorder(config))


@pytest.hookimpl(wrapper=True)  # before xdist adds its groups to the ids
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    left_out = set(config.getoption("--leave-out"))
    items[:] = [item for item in items if item.nodeid not in left_out]
    return (yield)


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """The plan collects no tests, so it cannot know whether a batch has a slow one that this machine can run."""
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.getoption("--allow-empty"):
        session.exitstatus = pytest.ExitCode.OK


class Recorder:
    """The arguments must name whole files. Their digests are taken first, since they may be edited during the run."""

    def __init__(self, config: pytest.Config) -> None:
        self._root = config.rootpath
        self._digests = {file: digest_of(self._root / file) for file in config.args}
        self._seconds: defaultdict[str, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))
        self._outcomes: defaultdict[str, set[str]] = defaultdict(set)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._outcomes[file_of(report.nodeid)].add(report.outcome)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = file_of(report.nodeid)
        self._seconds[file][unit_of(report.nodeid)] += report.duration
        if report.when == "call" or not report.passed:
            self._outcomes[file].add(report.outcome)

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED) or session.shouldfail:
            return  # some tests have not run
        stored = durations.load(self._root)
        for file, digest in self._digests.items():
            outcomes = self._outcomes[file]
            if outcomes == {"skipped"}:
                continue  # it has not passed, and another machine may run it
            stored = {unit: row for unit, row in stored.items() if file_of(unit) != file}
            for unit, seconds in (self._seconds[file] or {file: 0.0}).items():
                stored[unit] = Row("failed" if "failed" in outcomes else digest, seconds)
        durations.save(self._root, stored)
