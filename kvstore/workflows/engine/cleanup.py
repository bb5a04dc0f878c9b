"""Recognizes the calls that clean up: those made from `finally`, `__aexit__`, or an `except` that raises again.

The code can enter such a block without an exception: a stop has waited for the step in progress, or a handled failure
has replaced the cancellation. The very call that was written for a cancellation would then be interrupted.

Invariant: whatever this decides is journalled, so a replay never depends on the source being available.
"""

import ast
import asyncio
import functools
import inspect
import linecache
from collections import Counter
from types import CodeType

Sites = tuple[tuple[CodeType, int], ...]
"""The functions and lines that led to a call, innermost first."""

SITES_MAX = 64  # tasks that start tasks could otherwise extend them without end
_GROUP_EXIT = asyncio.TaskGroup.__aexit__.__code__  # it waits for the group's work, and cleans nothing up


def call_sites(outermost: CodeType, inherited: Sites) -> Sites:
    """The current stack below `outermost`, followed by the sites that created its task."""
    sites, frame = [], inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None and frame.f_code is not outermost:
        sites.append((frame.f_code, frame.f_lineno))
    return (*sites, *inherited)[:SITES_MAX]


def is_cleanup(sites: Sites, since: Sites = ()) -> bool:
    """Whether the sites are inside a cleanup block that those of `since` were not."""
    return bool(_entered(sites) - _entered(since))


def _entered(sites: Sites) -> Counter[tuple[CodeType, int]]:
    entered = Counter((code, 0) for code, _ in sites if code.co_name == "__aexit__" and code is not _GROUP_EXIT)
    entered.update(
        (code, block.start)
        for code, line in sites
        for block in _blocks(code.co_filename)
        if line in block and code.co_firstlineno < block.start
    )
    return entered


@functools.lru_cache(maxsize=256)
def _blocks(file: str) -> list[range]:
    """The lines of each cleanup block."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError, ValueError, RecursionError:  # the file has been replaced
        return []
    blocks = []
    for node in ast.walk(tree):
        match node:
            case (
                ast.Try(finalbody=[_, *_] as body)
                | ast.TryStar(finalbody=[_, *_] as body)
                | ast.ExceptHandler(body=[*_, ast.Raise()] as body)
            ):
                blocks.append(range(body[0].lineno, (body[-1].end_lineno or 0) + 1))
    return blocks
