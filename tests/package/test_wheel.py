"""The wheel, installed as the manual says, is typed and is enough for the README's tour.

The commands of docs/installing.md build it from a copy of the sources, and install it into an empty environment.
"""

import os
import shutil
import subprocess
import sys
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore import __version__
from tests.cli.dev_process import dev
from tests.manual.steps import matches, samples, take, tour
from tests.package.sources import copy_sources, declared

INSTALL_SECONDS_MAX = 170
NEED_EXTRAS = ("kvstore.server.api.etcd.", "kvstore.node.etcd", "kvstore.backups.backup.s3")
IMPORT_EVERYTHING = """
import importlib, pkgutil, sys, kvstore
for module in pkgutil.walk_packages(kvstore.__path__, "kvstore."):
    if not module.name.endswith(("__main__", "pytest_plugin")) and not module.name.startswith(tuple(sys.argv[1:])):
        importlib.import_module(module.name)
"""
DEPRECATIONS_FAIL = (
    "import warnings; warnings.filterwarnings('error', category=DeprecationWarning, module='kvstore|raft')"
)
WATCH_AND_LOCK = """
from kvstore.recipes import Lock
from kvstore.testing import ThreadedCluster
with ThreadedCluster(nodes=1) as cluster, cluster.sync_client() as kv, kv.watch(prefix="a/") as events:
    with Lock(kv, "lock"):
        kv.put("a/1", "value")
    print(events.next(30).value.decode())
"""


@dataclass(frozen=True)
class Installed:
    wheel: Path
    bins: Path
    """bin/ of a virtual environment that contains only the wheel and its dependencies."""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Installed:
    folder = tmp_path_factory.mktemp("package")
    source, environment = folder / "source", folder / "environment"
    copy_sources(source)
    (step,) = [one for one in samples("installing.md") if one.language == "sh"]
    links = folder / "links"
    links.mkdir()
    code = step.code.replace("/opt/kvstore", str(environment)).replace("python3.15 ", f"{sys.executable} ")
    code = code.replace("/usr/local/bin", str(links)).replace("[etcd,s3]", "")  # tests/deploy installs the extras
    code += f"{environment}/bin/pip wheel --quiet --no-deps --wheel-dir dist .\n"
    ended = subprocess.run(
        ["bash", "-e", "-c", code],
        cwd=source,
        env=os.environ | {"PATH": f"{links}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=INSTALL_SECONDS_MAX,
    )
    assert ended.returncode == 0, ended.stderr
    assert step.output is not None
    assert matches(step.output, ended.stdout)
    (wheel,) = (source / "dist").glob("*.whl")
    return Installed(wheel, environment / "bin")


def install_lowest(wheel: Path, folder: Path) -> Path:
    """Install the wheel with the lowest declared version of every dependency. Returns bin/."""
    bounds = [(one.name, bound) for one in declared() for bound in one.specifier]
    pins = [f"{name}=={bound.version}" for name, bound in bounds if bound.operator in (">=", "==")]
    assert len(pins) == len(declared())
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    pip = [sys.executable, "-m", "pip", "--python", folder / "bin/python", "install", "--quiet", "--no-compile"]
    subprocess.run([*pip, wheel, *pins], check=True, timeout=INSTALL_SECONDS_MAX)
    return folder / "bin"


@pytest.mark.slow
def test_the_wheel_holds_what_is_no_code_too(installed: Installed) -> None:
    with zipfile.ZipFile(installed.wheel) as archive:
        names = set(archive.namelist())
        metadata = archive.read(f"kvstore-{__version__}.dist-info/METADATA").decode()
        unit = archive.read("kvstore/cli/deploy/files/kvstore.service")
    assert b"ExecStart=" in unit, "the content, and not a link"
    assert {f"{package}/py.typed" for package in ("kvstore", "raft", "jepsen")} <= names
    assert {"kvstore/server/api/dashboard/page.html", "jepsen/real/preload.c"} <= names
    assert any(name.endswith("licenses/LICENSE") for name in names)
    assert not any(name.startswith("tests/") for name in names)
    assert "License-Expression: Apache-2.0" in metadata


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("curl") or not shutil.which("pgrep"), reason="the tour uses curl and pgrep")
@pytest.mark.parametrize("versions", ["newest", "lowest"])
def test_the_tour_works_with_what_pip_installs(installed: Installed, tmp_path: Path, versions: str) -> None:
    bins = install_lowest(installed.wheel, tmp_path / versions) if versions == "lowest" else installed.bins
    (packages,) = bins.parent.glob("lib/python*/site-packages")
    (packages / "sitecustomize.py").write_text(DEPRECATIONS_FAIL)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("KVCTL_", "KVSTORE_", "PYTHON"))}
    environment = kept | {"PATH": f"{bins}:{kept['PATH']}", "PYTHONSAFEPATH": "1"}
    said = subprocess.check_output(
        [bins / "python", "-c", "import kvstore; print(kvstore.__file__, kvstore.__version__)"],
        env=environment,
        text=True,
    )
    need_extra = NEED_EXTRAS if versions == "newest" else ()  # the other installs the extras
    subprocess.run([bins / "python", "-c", IMPORT_EVERYTHING, *need_extra], env=environment, check=True)
    assert subprocess.check_output([bins / "python", "-c", WATCH_AND_LOCK], env=environment) == b"value\n"
    assert str(bins.parent) in said, said
    assert said.split()[-1] == __version__
    temporary = tmp_path / "data"
    temporary.mkdir()
    steps = [step for step in tour() if "activate" not in step.code]
    with dev(temporary=temporary, program=(str(bins / "kvstore"),)) as cluster:
        cluster.wait_for("The cluster is up")
        take(steps, cluster, environment, python=str(bins / "python"))
