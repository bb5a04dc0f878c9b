"""Deletes the history blocks that no shard needs.

Collection follows a flush, because a flush records every live shard. Whatever a shard needs afterwards, also as a split
child or merge target, is listed by an image as of that freeze, is in the active memtable, or came with a snapshot.

Invariant: the blocks of an image that is removed after a freeze are kept until the next freeze is flushed.
Invariant: an install keeps its blocks from its beginning. Jobs run in order, so an earlier collection cannot delete
           what its chunks write.
Invariant: after an install, the shard's spans hold only the blocks that it brought or later wrote. The replaced replica
           may have had another history, with other blocks at the same revisions.
Invariant: nothing here is stored. A collection covers all blocks, so it also completes one that a crash interrupted.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain

from kvstore.storage.keys import DATA
from kvstore.storage.planes import HISTORY, HISTORY_END, BlockRange, block_ranges, block_ranges_except, every_block
from kvstore.storage.protocol import ShardImage
from kvstore.storage.state.jobs import StateWork


@dataclass(frozen=True, slots=True)
class CollectJob:
    needed: Sequence[Sequence[BlockRange]]

    def run(self, work: StateWork) -> None:
        kept = block_ranges(chain.from_iterable(self.needed))
        edges = [DATA + key for key in (HISTORY, *chain.from_iterable(kept), HISTORY_END)]
        work.clear(list(zip(edges[::2], edges[1::2], strict=True)))


class BlockCollector:
    """Tracks the blocks that are needed although no flushed image lists them. Used on the event loop."""

    def __init__(self, *, has_blocks: bool) -> None:
        self.wants_flush = has_blocks  # a crash may have left garbage
        self._installing: dict[int, ShardImage] = {}
        self._released: set[BlockRange] = set()  # since the last freeze

    def on_freeze(self) -> None:
        self._released.clear()
        self.wants_flush = False

    def release(self, image: ShardImage | None) -> None:
        """Let the next flush collect the blocks of a discarded image."""
        if image is not None and image.history:
            self._released.update(image.history)
            self.wants_flush = True

    def begin_install(self, group: int, image: ShardImage, others: Iterable[ShardImage]) -> list[tuple[bytes, bytes]]:
        """Return the blocks that the install replaces: the shard's own and those in its spans, unless another shard
        lists them. Flushed images suffice, because a snapshot waits until no split or merge of its range is unflushed.
        """
        shared = chain.from_iterable(one.history for one in chain(others, self._installing.values()))
        replaced = block_ranges_except([every_block(group), *image.history], shared)
        self._installing[group] = image
        return replaced

    def end_install(self, group: int) -> None:
        """The group's install, if any, has finished or was superseded."""
        self.release(self._installing.pop(group, None))

    def job(self, flushed: Iterable[ShardImage]) -> CollectJob:
        """The collection to submit in the step in which a flush becomes visible."""
        images = chain(flushed, self._installing.values())
        return CollectJob([tuple(self._released), *(image.history for image in images)])
