"""The README's quick start and the tutorial work as written.

Their code blocks run in order against `kvstore dev`. A `text` block is the expected output of the block before it, in
which … matches anything.

The cluster uses ports 7001 to 7003 if they are free. Otherwise (during a developer's `make run`, for example) other
ports are substituted in the text.
"""

import re
import shutil
from pathlib import Path

import pytest

from tests.cli.dev_process import all_free, dev
from tests.manual.steps import PORT, README, ROOT, surroundings, take, tour


@pytest.mark.skipif(not shutil.which("curl") or not shutil.which("pgrep"), reason="the tour uses curl and pgrep")
def test_the_tour_works_as_it_stands(tmp_path: Path) -> None:
    steps = tour()
    assert {step.language for step in steps} == {"sh", "python"}
    assert sum(step.output is not None for step in steps) >= 10
    environment = surroundings(tmp_path)
    temporary = tmp_path / "data"
    temporary.mkdir()
    with dev(port=PORT if all_free(PORT, 3) else None, temporary=temporary) as cluster:
        cluster.wait_for("The cluster is up")
        # Without a .venv, skip the activation step: `surroundings` sets up an equivalent PATH.
        take([step for step in steps if "activate" not in step.code or (ROOT / ".venv").exists()], cluster, environment)


def test_the_paths_in_the_readme_exist() -> None:
    for target in re.findall(r"\]\(([^)#]+)(?:#[\w-]+)?\)", README):
        assert (ROOT / target).exists(), target
    for target in re.findall(r"`((?:raft|kvstore|tests)/[\w./]+)`", README):
        assert (ROOT / target).exists(), target


def test_the_two_commands_exist() -> None:
    makefile = (ROOT / "Makefile").read_text()
    for command in re.findall(r"^make (\w+)", README, re.MULTILINE):
        assert re.search(rf"^{command}:", makefile, re.MULTILINE), command
