"""The manual's samples run against a `kvstore dev` cluster and print the documented output."""

import shutil
from pathlib import Path

import pytest

from tests.cli.dev_process import dev
from tests.manual.steps import samples, surroundings, take

needs_tools = pytest.mark.skipif(
    not shutil.which("curl") or not shutil.which("pgrep"), reason="the samples use curl and pgrep"
)


@needs_tools
def test_the_samples_of_the_manual_work_as_they_stand(tmp_path: Path) -> None:
    """tests/cli/test_readme.py runs the tutorial."""
    pages = [samples(f"{page}.md") for page in ("client", "watch", "leases", "http")]
    assert all(pages)
    temporary = tmp_path / "data"
    temporary.mkdir()
    with dev(temporary=temporary) as cluster:
        cluster.wait_for("The cluster is up")
        take([step for page in pages for step in page], cluster, surroundings(tmp_path))


@needs_tools
def test_failures_are_as_the_manual_says(tmp_path: Path) -> None:
    temporary = tmp_path / "data"
    temporary.mkdir()
    with dev(temporary=temporary) as cluster:
        cluster.wait_for("The cluster is up")
        take(samples("failures.md"), cluster, surroundings(tmp_path))
