"""Finds out whether a file is there, for code that acts on the answer.

`Path.exists`, `is_dir`, `is_file`, `glob` and their equivalents in `os.path` take an error for "no", and which
errors depends on the Python. tests/test_tidy.py keeps them out of the code that judges a data directory.

Invariant: a path is absent only if the system has said so. Any other error is raised.
"""

import os
from pathlib import Path


def is_absent(path: Path) -> bool:
    """A link counts as present, wherever it leads. Raises OSError, also for a path below a link that leads nowhere,
    as one to an unmounted disk does."""
    try:
        os.lstat(path)
    except NotADirectoryError:
        return True
    except FileNotFoundError:
        if path.parent != path and not is_absent(path.parent):
            os.stat(path.parent)
        return True
    return False


def is_mount_point(path: Path) -> bool:
    """Raises OSError."""
    return not is_absent(path) and os.lstat(path).st_dev != os.stat(path.parent).st_dev
