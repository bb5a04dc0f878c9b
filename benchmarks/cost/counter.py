"""Counts the bytecodes that a process executes, by function.

Invariant: only the source files of a checkout's PACKAGES count. The standard library, dependencies and generated code
           do not, so none of their releases changes a count.
"""

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

PACKAGES = ("kvstore", "raft")


class _Function:
    __slots__ = ("bytecodes", "code", "name")

    def __init__(self, code: CodeType, name: str | None) -> None:
        self.code = code  # keeps its id from being reused
        self.name = name  # None unless it counts
        self.bytecodes = 0

    def on_event(self, _frame: FrameType, event: str, _argument: object) -> None:
        if event == "opcode":
            self.bytecodes += 1


class BytecodeCounter:
    """Pass `on_call` to `sys.settrace`."""

    def __init__(self, checkout: Path) -> None:
        self.is_counting = False
        self.calls = 0  # grows even while it is not counting, which shows that the process did something
        self._root = f"{checkout}/"
        self._folders = tuple(f"{checkout / package}/" for package in PACKAGES)
        self._functions: dict[int, _Function] = {}  # by id, because hashing a code object is slow

    def on_call(self, frame: FrameType, _event: str, _argument: object) -> Callable[..., Any] | None:
        code = frame.f_code
        function = self._functions.get(id(code)) or self._add(code)
        if function.name is None:
            return None
        self.calls += 1
        frame.f_trace = function.on_event if self.is_counting else None  # Python ignores the next flag without it
        frame.f_trace_lines, frame.f_trace_opcodes = False, self.is_counting
        return function.on_event if self.is_counting else None

    def take(self) -> Counter[str]:
        """The bytecodes since the last call, by `file:function`."""
        counts: Counter[str] = Counter()
        for function in list(self._functions.values()):
            if function.name is not None and function.bytecodes:
                counts[function.name] += function.bytecodes
                function.bytecodes = 0
        return counts

    def _add(self, code: CodeType) -> _Function:
        file = code.co_filename
        name = f"{file.removeprefix(self._root)}:{code.co_qualname}" if file.startswith(self._folders) else None
        return self._functions.setdefault(id(code), _Function(code, name))
