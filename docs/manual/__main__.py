"""`python -m docs.manual` builds the site into site/. A broken link fails the build."""

from __future__ import annotations

import os
import subprocess
import sys

from docs.manual.assemble import ROOT, assemble


def main() -> int:
    assemble(ROOT / "build" / "manual")
    # Silence the notice about MkDocs 2 that the theme prints on every run.
    variables = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--clean", "--config-file", "mkdocs.yml"]
    return subprocess.run(command, cwd=ROOT, env=variables, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
