"""`python -m docs.manual`: build the site into site/, strictly: a link to nowhere is an error."""

from __future__ import annotations

import os
import subprocess
import sys

from docs.manual.assemble import ROOT, assemble


def main() -> int:
    assemble(ROOT / "build" / "manual")
    # The theme tells of its successor at each run (see mkdocs.yml); that is no warning of ours.
    variables = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--clean", "--config-file", "mkdocs.yml"]
    return subprocess.run(command, cwd=ROOT, env=variables, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
