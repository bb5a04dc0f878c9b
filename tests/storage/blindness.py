"""Makes access to a file fail. The tests may run as root, whom permissions do not stop."""

import contextlib
import errno
import io
import os
from pathlib import Path

import pytest

ERRORS = (errno.EACCES, errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.EMFILE, errno.ELOOP)


@contextlib.contextmanager
def blind_to(hidden, code):
    """Every call that looks up the path, or one below it, fails with this error."""

    def failing(call):
        def looked(path=".", *arguments, **options):
            if isinstance(path, str | Path) and Path(path).is_relative_to(hidden):
                raise OSError(code, os.strerror(code), str(path))
            return call(path, *arguments, **options)

        return looked

    with pytest.MonkeyPatch.context() as patch:
        for name in ("stat", "lstat", "open", "listdir", "scandir"):
            patch.setattr(os, name, failing(getattr(os, name)))
        patch.setattr(io, "open", failing(io.open))
        yield
