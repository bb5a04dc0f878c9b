"""Opens a stopped node for a survey or a dry run, which must leave its files as they are.

Opening a directory replays its journal, truncates a damaged log and rewrites a damaged file. So a private copy is
opened instead, which then holds what `stopped_node` will find.

Invariant: the directory stays locked for as long as its copy is in use.
Invariant: without room for a copy, the directory itself is opened, but only if its files are intact. It then changes
           as it would when the node starts.
"""

import contextlib
import dataclasses
import os
import shutil
import stat
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

from kvstore.base.errors import StartRefused
from kvstore.base.limits import MIB
from kvstore.server.recovery.ownership import keeping_owner
from kvstore.server.recovery.survey import NotUsable, StoppedNode, require_data_directory, stopped_node
from kvstore.system.presence import is_absent

SPARE_BYTES = 64 * MIB  # for replaying the journal


@contextlib.asynccontextmanager
async def inspected_node(path: Path, warn: Callable[[str], None]) -> AsyncIterator[StoppedNode]:
    """The node must only be read. Raises NotUsable."""
    owner = require_data_directory(path)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(keeping_owner(path, owner))  # the lock file may be new
        copy = stack.enter_context(_copied(path, warn))
        try:
            node = await stack.enter_async_context(stopped_node(copy))
        except NotUsable as error:
            raise NotUsable(str(error).replace(str(copy), str(path))) from None
        for problem in node.rewritten:
            warn(f"{problem}; `kvctl recover apply` will rewrite the file from its intact records")
        yield dataclasses.replace(node, path=path)


@contextlib.contextmanager
def _copied(path: Path, warn: Callable[[str], None]) -> Iterator[Path]:
    """The directory to open: a copy if it fits, or else `path`."""
    # Storage needs POSIX; the rest of kvctl must load without it.
    from kvstore.storage.directory import LOG, OWN_FILES, STATE, lock_directory
    from kvstore.storage.file_check import KEPT_FILES, check_file

    with contextlib.ExitStack() as stack:
        try:
            stack.callback(os.close, lock_directory(path))
            own = [path / name for name in OWN_FILES if not is_absent(path / name)]
            folders = [one for one in own if stat.S_ISDIR(one.stat().st_mode)]
            files = [*own, *(one for folder in folders for one in folder.iterdir() if one.name not in KEPT_FILES)]
            files = [one for one in files if stat.S_ISREG(one.stat().st_mode)]
            sizes = [one.stat().st_size for one in files]
            needed = sum(sizes) + max(sizes) + SPARE_BYTES  # a file may have to be rewritten
            if shutil.disk_usage(tempfile.gettempdir()).free >= needed:
                opened = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvctl-recover-")))
                for folder in folders:
                    (opened / folder.name).mkdir()
                for file in files:
                    shutil.copyfile(file, opened / file.relative_to(path))
            else:
                remedy = f"set TMPDIR to a directory with {needed // MIB + 1:,} MiB free"
                if problems := check_file(path / LOG) or check_file(path / STATE):
                    raise NotUsable(f"{path}: {problems[0]}; a damaged directory is inspected in a copy: {remedy}")
                warn(f"{path} is opened in place, as when the node starts; to work on a copy, {remedy}")
                opened = path
                stack.close()  # `stopped_node` takes the lock
        except StartRefused as error:
            raise NotUsable(str(error)) from None
        except OSError as error:
            raise NotUsable(f"{path} cannot be inspected: {error}") from None
        yield opened
