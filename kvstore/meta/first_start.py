"""--first-start-file: remembers outside the data directory that this node has been a member of a cluster.

An empty directory looks the same at a first start and after a lost volume. This file tells them apart. Only its
presence counts, so no power cut can corrupt it, and the nodes of a host or of a cluster may share one.

Invariant: the file is durable before the node serves, unless it cannot be written, which each start then logs.
Invariant: unless the file is certainly absent, a node takes no part in making a new cluster. It may still join one.
"""

from __future__ import annotations

import logging
from pathlib import Path

from kvstore.base.config import NodeConfig
from kvstore.storage.syscalls import sync_path
from kvstore.system.presence import is_absent
from kvstore.system.private_files import create_private, make_private_directory

logger = logging.getLogger(__name__)


def founding_obstacle(config: NodeConfig) -> str:
    """Why this node, which has no cluster, must not form one. Empty if it may."""
    file = config.first_start_file
    try:
        if file is None or is_absent(file):
            return ""
    except OSError as error:
        return f"{config.name} forms no new cluster, because it cannot tell whether it had data before: {error}"
    return (
        f"{config.name} had data before, but {config.data} has none, so it forms no new cluster. Put its volume back. "
        f"To start an empty cluster, for example to restore a backup into, run `rm {file}`"
    )


def remember_first_start(file: Path | None) -> None:
    """Call at every start as a member. A failure stops nothing: the node has its data, and may have no other disk."""
    try:
        if file is not None and is_absent(file):
            make_private_directory(file.parent)
            create_private(file).close()
            for path in (file, file.parent, file.parent.parent):
                sync_path(path)
    except OSError as error:
        logger.warning("can't write --first-start-file, so a lost volume would look like a first start: %s", error)
