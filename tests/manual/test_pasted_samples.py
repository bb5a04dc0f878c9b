"""Samples run as a reader would paste them: each block in its own process, with no name supplied by the test.

A page's blocks run in order against one node, in a folder with each block that follows "Save this as `FILE`:".
"""

import builtins
import os
import re
import signal
import subprocess
import symtable
import sys
from contextlib import ExitStack, suppress
from importlib.metadata import entry_points

import pytest

from kvstore.testing import ThreadedCluster
from tests.manual.pages import BLOCK, PAGES, ROOT_TOKEN
from tests.manual.steps import matches, surroundings

# tests/cli/test_readme.py and test_samples.py run these against `kvstore dev`.
ON_THREE_NODES = {f"{name}.md" for name in ["README", "tutorial", "client", "watch", "leases", "http", "failures"]}
ON_THREE_NODES.add("other-languages.md")  # in test_other_languages.py
# Their shell samples install, configure or start a cluster.
OWN_CLUSTER = {f"{name}.md" for name in ["etcd", "etcd-migration", "installing", "keyspaces", "security"]}
# Commands that reach other machines may run only on those of tests/deploy/hosts.py.
OWN_CLUSTER |= {page for page, text in PAGES.items() if re.search(r"^(scp|ssh) |/client\.env", text, re.MULTILINE)}
GUIDES = (
    "index.md",
    "workflows.md",
    "workflows-schedules.md",
    "workflows-forks.md",
    "workflows-streams.md",
    "workflows-sql.md",
    "workers.md",
    "queues.md",
    "recipes.md",
    "transactions.md",
    "testing-applications.md",
)
STORED = {
    "queues.md": {"shipped/17": b"yes"},
    "recipes.md": {"jobs/report/status": b"running", "scheduler/plan": b"nightly"},
    "transactions.md": {"alice": b"70", "zoe": b"30"},
}


def runnable(page):
    languages = ("python",) if page in OWN_CLUSTER else ("python", "sh", "text")
    blocks = [block for block in BLOCK.findall(PAGES[page]) if block[1] in languages]
    return blocks if any(language != "text" for _, language, _ in blocks) else []


def undefined_names(code):
    module = symtable.symtable(code, "sample", "exec")
    defined = {one.get_name() for one in module.get_symbols() if one.is_assigned() or one.is_imported()}
    used, tables = set(), [module]
    for table in tables:
        tables += table.get_children()
        used |= {one.get_name() for one in table.get_symbols() if one.is_referenced() and one.is_global()}
    return sorted(used - defined - {*dir(builtins), "__conditional_annotations__"})  # the compiler adds that


def test_undefined_names_are_found():
    assert undefined_names("import a\n@b\ndef f(c: D):\n    return [a, c, e, f, len]") == ["D", "b", "e"]


@pytest.mark.parametrize("page", [page for page in PAGES if "```python" in PAGES[page]])
def test_each_python_sample_defines_or_imports_its_names(page):
    for _, language, code in BLOCK.findall(PAGES[page]):
        assert language != "python" or not undefined_names(code), code


@pytest.mark.parametrize("page", GUIDES)
def test_no_sample_of_a_guide_escapes_being_run(page):
    assert [block for block in BLOCK.findall(PAGES[page]) if block not in runnable(page)] == []


def stop_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in PAGES if page not in ON_THREE_NODES and runnable(page)])
def test_samples_run(page, tmp_path):
    environment = surroundings(tmp_path)
    (tmp_path / "bin/kvstore").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m kvstore.cli "$@"\n')
    (tmp_path / "bin/kvstore").chmod(0o755)
    with ThreadedCluster(nodes=1) as node, ExitStack() as jobs:
        environment["KVCTL_ENDPOINTS"] = node.endpoints[0]

        def addressed(text):
            return re.sub(r"127\.0\.0\.1:700\d", node.endpoints[0].removeprefix("http://"), text)

        for name, _, text in BLOCK.findall("\n".join(PAGES.values())):
            if name:
                (tmp_path / name).write_text(addressed(text))

        def run(number, *command):
            """Background jobs keep running until the end of the page."""
            with (log := tmp_path / f"{number}.log").open("w") as output:
                streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
                process = subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True, **streams)
            jobs.callback(stop_group, process)
            assert process.wait(120) == 0, f"{command[-1]}\n{log.read_text()}"
            return log.read_text()

        printed, tests = "", []
        for number, (name, language, text) in enumerate(runnable(page)):
            code = addressed(text)
            if language == "text":
                assert matches(code, printed), printed
            elif code.startswith("kvctl tokens"):
                with ThreadedCluster(nodes=1, root_tokens=(ROOT_TOKEN,)) as secured:
                    variables = f"KVCTL_ENDPOINTS={secured.endpoints[0]}", f"KVCTL_TOKEN={ROOT_TOKEN}"
                    printed = run(number, "env", *variables, "bash", "-ec", code)
            elif language == "sh":
                printed = run(number, "bash", "-ec", code)
            elif re.search(r"^(async )?def test_", code, re.MULTILINE):
                tests.append(tmp_path / f"test_sample_{number}.py")
                tests[-1].write_text(code)
            else:
                (script := tmp_path / (name or f"sample_{number}.py")).write_text(code)
                printed = run(number, sys.executable, script)
                assert "Traceback" not in printed, printed
        if tests:
            installed = any(one.name == "kvstore" for one in entry_points(group="pytest11"))
            plugin = () if installed else ("-p", "kvstore.pytest_plugin")
            printed = run("pytest", sys.executable, "-m", "pytest", "-q", "-o", "asyncio_mode=auto", *plugin, *tests)
            assert int(re.search(r"(\d+) passed", printed)[1]) >= len(tests), printed
        with node.sync_client(timeout=30) as kv:
            assert {key: kv.get(key) for key in STORED.get(page, {})} == STORED.get(page, {})
