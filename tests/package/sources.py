"""A copy of what a build needs, because a build leaves files behind."""

import shutil
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = ("pyproject.toml", "README.md", "LICENSE", "raft", "kvstore", "jepsen", "deploy")


def copy_sources(folder):
    folder.mkdir()
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(
                ROOT / name, folder / name, symlinks=True, ignore=shutil.ignore_patterns("secrets", "__pycache__")
            )
        else:
            shutil.copy(ROOT / name, folder / name)
