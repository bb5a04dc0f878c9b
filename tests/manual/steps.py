"""Runs the code blocks of a page against `kvstore dev`, and compares their output with the page."""

import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.cli.dev_process import DevProcess

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
PORT = 7001


@dataclass(frozen=True)
class Step:
    """A code block and its expected output. None accepts any output."""

    language: str
    code: str
    output: str | None


def tour() -> list[Step]:
    section = re.search(r"^## Quick start\n(.*?)^## ", README, re.MULTILINE | re.DOTALL)
    assert section is not None
    first = steps_of(section[1])
    assert any(step.output is not None for step in first)
    return first + steps_of((ROOT / "docs" / "tutorial.md").read_text())


def steps_of(text: str) -> list[Step]:
    """Return the text's code blocks in order, each with the output block that follows it."""
    blocks = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    steps: list[Step] = []
    for language, text in blocks:
        if language == "text":
            assert steps[-1].output is None, "two outputs behind one block"
            steps[-1] = Step(steps[-1].language, steps[-1].code, text)
        elif language not in ("toml", "json"):  # data; tests/manual/test_mentions reads the configurations
            assert language in ("sh", "python"), language
            steps.append(Step(language, text, None))
    return steps


def matches(expected: str, printed: str) -> bool:
    """Whether the output matches `expected`, in which … matches any text, including line breaks."""
    pattern = ".*".join(re.escape(part) for part in expected.strip().split("…"))
    return re.fullmatch(pattern, printed.strip(), re.DOTALL) is not None


def surroundings(folder: Path) -> dict[str, str]:
    """Return an environment with kvctl and python on PATH, as after `. .venv/bin/activate`."""
    scripts = folder / "bin"
    scripts.mkdir()
    kvctl = scripts / "kvctl"
    kvctl.write_text(f"#!{sys.executable}\nimport sys\nfrom kvstore.cli.main import kvctl\nsys.exit(kvctl())\n")
    kvctl.chmod(0o755)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("KVCTL_", "KVSTORE_"))}
    return kept | {"PATH": f"{scripts}:{Path(sys.executable).parent}:{kept['PATH']}", "PYTHONPATH": str(ROOT)}


def run(step: Step, port: int, environment: dict[str, str], python: str = sys.executable) -> str:
    """Run the code block and return its interleaved stdout and stderr."""
    code = re.sub(r"\b700([123])\b", lambda found: str(port + int(found[1]) - 1), step.code)
    if port != PORT:
        ends = ",".join(f"http://127.0.0.1:{port + place}" for place in range(3))
        environment = environment | {"KVCTL_ENDPOINTS": ends}
    # Pass the code on stdin: as an argument, it would be matched by a pgrep in the code itself.
    command = ["bash", "-e"] if step.language == "sh" else [python, "-"]
    ended = subprocess.run(
        command,
        input=code,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=ROOT,
        env=environment,
        timeout=60,
    )
    assert ended.returncode == 0, f"{step.code}\n{ended.stdout}"
    return ended.stdout


def take(steps: list[Step], cluster: DevProcess, environment: dict[str, str], python: str = sys.executable) -> None:
    """Run the steps in order and check their output."""
    for step in steps:
        printed = run(step, cluster.port, environment, python)
        if step.output is not None:
            assert matches(step.output, printed), f"{step.code}\nprinted:\n{printed}\nexpected:\n{step.output}"


def samples(page: str) -> list[Step]:
    return [step for step in steps_of((ROOT / "docs" / page).read_text()) if "activate" not in step.code]
