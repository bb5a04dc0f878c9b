"""The memory and the cores that this process may use: the machine's, or less under a cgroup of version 1 or 2.

Invariant: the lowest limit of the process's group and its ancestors counts. Of those above a container's own group, the
           kernel shows only the memory limit of version 1.
"""

import math
import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

ROOT = Path("/")
_USUAL_MOUNT = "/sys/fs/cgroup"


def machine_bytes() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def memory_limit(root: Path = ROOT) -> float:
    """In bytes; infinite if there is none."""
    found: list[str] = []
    for group in _groups("memory", root):
        found += [_read(group / name).strip() for name in ("memory.max", "memory.high", "memory.limit_in_bytes")]
        found += re.findall(r"^hierarchical_memory_limit (\d+)$", _read(group / "memory.stat"), re.MULTILINE)
    return min((int(text) for text in found if text.isdecimal()), default=math.inf)  # no limit is written as "max"


def cores(root: Path = ROOT) -> int:
    """Those that it may run on, or its quota of CPU time, rounded up."""
    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for group in _groups("cpu", root):
        text = _read(group / "cpu.max") or _read(group / "cpu.cfs_quota_us") + _read(group / "cpu.cfs_period_us")
        if found := re.fullmatch(r"([1-9]\d*)\s([1-9]\d*)\s*", text):  # no limit is written as "max" or -1
            counts.append(math.ceil(int(found[1]) / int(found[2])))
    return min(counts)


def _groups(controller: str, root: Path) -> Iterator[Path]:
    """The folders of the process's group and of the ancestors that it can see."""
    for controllers, path in re.findall(r"^\d+:([^:\n]*):(.*)$", _read(root / "proc/self/cgroup"), re.MULTILINE):
        if controllers and controller not in controllers.split(","):
            continue
        for top, mount in _mounts(controller if controllers else None, root):
            # Through a namespace, the paths may not match. A container's mount then begins at its own group.
            group = PurePosixPath(path)
            group = group.relative_to(top) if group.is_relative_to(top) else PurePosixPath()
            if ".." not in group.parts:  # the process has left its namespace's groups
                yield from (root / mount.lstrip("/") / folder for folder in (group, *group.parents))


def _mounts(controller: str | None, root: Path) -> list[tuple[str, str]]:
    """For each mount of a hierarchy, the group at its top and its path. None stands for version 2."""
    mounts = []
    pattern = r"^(?:\S+ ){3}(\S+) (\S+) .* - (cgroup2?) \S* (\S+)$"
    for top, mount, kind, options in re.findall(pattern, _read(root / "proc/self/mountinfo"), re.MULTILINE):
        if controller in options.split(",") if kind == "cgroup" else controller is None:
            mounts.append((_unescaped(top), _unescaped(mount)))
    return mounts or [("/", f"{_USUAL_MOUNT}/{controller or ''}")]


def _unescaped(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path)


def _read(file: Path) -> str:
    try:
        return file.read_text(errors="surrogateescape")
    except OSError:
        return ""
