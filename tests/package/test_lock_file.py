"""The image's lock file satisfies pyproject.toml. Run `make lock` after changing a dependency."""

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]


def declared():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    return [Requirement(one) for one in (*project["dependencies"], *extras["etcd"], *extras["s3"])]


def test_every_dependency_is_locked_within_its_range():
    text = (ROOT / "deploy/docker/requirements.lock").read_text()
    locked = dict(re.findall(r"^([\w.-]+)==(\S+)", text, re.MULTILINE))
    for requirement in declared():
        assert locked[requirement.name] in requirement.specifier
