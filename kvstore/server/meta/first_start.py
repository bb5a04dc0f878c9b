"""The first-start file, which remembers outside the data directory that this node has been a member of a cluster.

An empty directory looks the same at a first start and after a lost volume. This file tells them apart. Only its
presence counts, so no power cut can corrupt it, and the nodes of a host or of a cluster may share one.

Beside it, FILE.NAME has that node's id and its number of starts. A directory with another id or fewer starts is not the
current one: a move to another disk, or a start without the volume, leaves such files beneath the mount point.

Invariant: the file is durable before the node serves, unless it cannot be written, which each start then logs.
Invariant: unless the file is certainly absent and can be created, a node takes no part in making a new cluster without
           --new-cluster. It may still join one.
Invariant: a start is durable in the directory before FILE.NAME counts it, and a refused start counts in neither.
Invariant: FILE.NAME has a new id before its directory becomes a member's, so no crash makes the node refuse its own.
"""

import contextlib
import hashlib
import logging
import os
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path

from kvstore.base.errors import StartedTooEarly, StartRefused
from kvstore.server.config.node import NodeConfig
from kvstore.storage.protocol import NodeIdentity
from kvstore.storage.small_files import read_file, replace_file
from kvstore.storage.syscalls import sync_path
from kvstore.system.presence import is_absent
from kvstore.system.private_files import create_private, make_private_directory

logger = logging.getLogger(__name__)

_RECORD = re.compile(rb"(\w+) (\d{1,18})\n")


def default_file(data: Path, variables: Mapping[str, str]) -> Path:
    """One for each data path, in the state directory of the account that ran the node there. Raises StartRefused.

    A start by hand must find the service's file, so $HOME does not count, and root also looks where the caller of sudo
    and the path's owners keep theirs. Links in `data` are not followed, since they may be lost with the volume.
    """
    data = Path(os.path.abspath(data))
    name = Path("kvstore", f"started-{hashlib.sha256(os.fsencode(data)).hexdigest()[:16]}")
    users = [os.geteuid()]
    for path in (data, *data.parents):
        with contextlib.suppress(OSError):
            users.append(path.stat().st_uid)
    if variables.get("SUDO_UID", "").isdecimal():
        users.append(int(variables["SUDO_UID"]))
    state = Path(variables.get("XDG_STATE_HOME") or _state_directory(users[0]))
    for place in (state, *map(_state_directory, dict.fromkeys(users))):
        with contextlib.suppress(OSError):  # other homes may be closed; `founding_obstacle` reports this account's
            if not is_absent(place / name):
                state = place
                break
    if not state.is_absolute() or state.is_relative_to(data):
        raise StartRefused(
            f"the first-start file cannot be kept in {state}, which must be an absolute path outside --data: give "
            "--first-start-file FILE, on another volume than the data"
        )
    return state / name


def _state_directory(user: int) -> Path:
    import pwd  # kvctl imports this module, also where there is none

    try:
        return Path(pwd.getpwuid(user).pw_dir, ".local/state")
    except KeyError:  # a container may run under any number
        return Path(os.path.expanduser("~/.local/state"))


def founding_obstacle(config: NodeConfig) -> str:
    """Why this node, which has no cluster, must not form one. Empty if it may."""
    file = config.first_start_file
    if file is None or config.new_cluster:
        return ""
    try:
        if is_absent(file):
            make_private_directory(file.parent)
            tempfile.TemporaryFile(dir=file.parent).close()  # otherwise its absence proves nothing
            return ""
    except OSError as error:
        return (
            f"{config.name} forms no new cluster, because it cannot tell whether it had data before: can't use "
            f"{file} ({error.strerror}). Give --first-start-file a place that it can write, outside the data volume"
        )
    return (
        f"{config.name} had data before, but {config.data} has none, so it forms no new cluster. Put its volume back. "
        f"To start an empty cluster, for example to restore a backup into, run `rm {file}`. For disposable data only, "
        "--new-cluster skips this check at every start"
    )


def refuse_older_copy(config: NodeConfig, identity: NodeIdentity) -> None:
    """Raise StartedTooEarly if the node has started on other files since it used these. A record that is missing or
    unreadable is no evidence."""
    if config.first_start_file is None:
        return
    record, text = _record(config.first_start_file, identity), b""
    with contextlib.suppress(OSError):
        text = read_file(record) or b""
    found = _RECORD.fullmatch(text)
    if found and (found[1] != identity.node.encode() or int(found[2]) > identity.boots):
        raise StartedTooEarly(
            f"{config.data} is an older copy: {config.name} has since started on other files. Mount its volume, or "
            f"correct --data. To continue from this copy, and lose the writes that no other node has, run `rm {record}`"
        )


def _record(file: Path, identity: NodeIdentity) -> Path:
    return file.with_name(f"{file.name}.{identity.name}")


def remember_identity(file: Path | None, identity: NodeIdentity) -> None:
    """Call before a new directory becomes a member's. `remember_start` reports a failure."""
    if file is not None:
        with contextlib.suppress(OSError):
            _write_record(file, identity)


def remember_start(file: Path | None, identity: NodeIdentity) -> None:
    """Call at every start as a member. A failure stops nothing: the node has its data, and may have no other disk."""
    if file is None:
        return
    try:
        if is_absent(file):
            make_private_directory(file.parent)
            create_private(file).close()
            for path in (file, file.parent, file.parent.parent):
                sync_path(path)
        _write_record(file, identity)
    except OSError as error:
        logger.warning("can't write the first-start file; choose another place with --first-start-file: %s", error)


def _write_record(file: Path, identity: NodeIdentity) -> None:
    replace_file(_record(file, identity), f"{identity.node} {identity.boots}\n".encode())
