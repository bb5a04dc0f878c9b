"""The unit of damage: a page of an LMDB file, or a block of the journal."""

from dataclasses import dataclass, field
from enum import StrEnum

Span = tuple[int, int]
"""[start, end) within a block."""


class Kind(StrEnum):
    LEAF = "leaf"
    BRANCH = "branch"
    OVERFLOW = "overflow"
    FREE_LIST = "free-list"  # any page of the tree that lists the free pages
    META = "meta"
    SEGMENT_HEADER = "segment header"
    RECORD = "record"
    MARK = "mark"


class Part(StrEnum):
    HEADER = "header"
    POINTERS = "pointers"
    NODE_HEADER = "node header"
    KEY = "key"
    VALUE = "value"


@dataclass(slots=True)
class Block:
    kind: Kind
    number: int
    size: int
    parts: dict[Part, list[Span]] = field(default_factory=dict)
    keys: list[bytes] = field(default_factory=list)  # the stored keys that it holds, or whose value it holds

    @property
    def offset(self) -> int:
        return self.number * self.size

    def use(self, part: Part, start: int, end: int) -> None:
        """Note that the bytes are in use, as far as they lie in this block."""
        start, end = max(start, 0), min(end, self.size)
        if start < end:
            self.parts.setdefault(part, []).append((start, end))

    def content(self, file: bytes) -> bytes:
        """The block in a copy of its file. What lies past the end has never been written, and reads as zeros."""
        return file[self.offset : self.offset + self.size].ljust(self.size, b"\0")

    def is_changed_by(self, old: bytes, new: bytes) -> bool:
        """Whether two contents differ in a byte that is in use."""
        return any(old[start:end] != new[start:end] for spans in self.parts.values() for start, end in spans)
