"""`python -m docs.manual` builds the site into site/. A broken link fails the build."""

import os
import subprocess
import sys
from pathlib import Path

from docs.manual.assemble import ROOT, assemble


def build(config: Path) -> int:
    """Prints MkDocs's log only on failure. Its own --quiet would also hide the warnings from --strict."""
    variables = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}  # a notice that the theme prints on every run
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--clean", "--config-file", str(config)]
    done = subprocess.run(command, env=variables, check=False, capture_output=True, text=True)
    if done.returncode:
        sys.stderr.write(done.stdout + done.stderr)
    return done.returncode


def main() -> int:
    assemble(ROOT / "build" / "manual")
    return build(ROOT / "mkdocs.yml")


if __name__ == "__main__":
    sys.exit(main())
