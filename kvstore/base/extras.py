"""Advice for installing the optional dependencies.

Invariant: the advice never names this package, because `kvstore` on PyPI is another project.
"""

import shlex
import sys
from importlib import metadata


def install_advice(extra: str) -> str:
    """The command that adds the packages of `extra` to the running environment."""
    try:
        requirements = metadata.requires("kvstore") or []
    except metadata.PackageNotFoundError:  # a source tree that is not installed
        requirements = []
    parts = (one.partition(";") for one in requirements)
    packages = [package.strip() for package, _, marker in parts if marker.strip() == f'extra == "{extra}"']
    return shlex.join([sys.executable, "-m", "pip", "install", *(packages or [f".[{extra}]"])])
