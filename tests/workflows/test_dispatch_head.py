"""A head against a model of its range, with delayed events and scans that are slow or fail."""

from collections import deque
from contextlib import suppress
from random import Random

import pytest

from kvstore.client import Item, Page, Unavailable
from kvstore.runs.keys import expiry_prefix, stamp
from kvstore.workflows.dispatching.head import KEYS_MAX, KEYS_MIN, Head

PREFIX = expiry_prefix(0)


class Range:
    def __init__(self, seed):
        self.random = Random(seed)
        self.values = {}
        self.events = deque()
        self.head = Head(PREFIX, lambda _: None)
        self.busy = True

    def churn(self):
        for _ in range(self.random.randrange(200) if self.busy else 0):
            key = PREFIX + stamp(self.random.randrange(500)) + b"/run"
            self.values[key] = self.random.randbytes(4) if self.random.random() < 0.7 else None
            self.events.append((key, self.values[key]))
        for _ in range(self.random.randint(0, len(self.events)) if self.busy else len(self.events)):
            self.head.apply(*self.events.popleft())
            assert len(self.head.entries) <= KEYS_MAX
        if self.busy and self.random.random() < 0.2:
            self.head.reset()

    def items(self):
        return sorted(item for item in self.values.items() if item[1])

    async def scan_page(self, start, end, limit):
        self.churn()
        items = [Item(key, value, 1, 1, 1) for key, value in self.items() if start <= key < end]
        self.churn()
        if self.busy and self.random.random() < 0.2:
            raise Unavailable("no leader")
        return Page(items[:limit], items[limit].key if len(items) > limit else None, 1)


@pytest.mark.parametrize("seed", range(20))
async def test_every_key_is_offered_once_in_order_with_bounded_memory(seed):
    model = Range(seed)
    head, taken = model.head, []
    for _ in range(1 + seed % 5):
        with suppress(Unavailable):
            await head.fill(model)
    model.busy = False
    model.churn()
    await head.fill(model)
    while head.entries:
        taken.append(due := head.entries[0])
        head.apply(due.key, None)
        if len(head.entries) < KEYS_MIN:
            await head.fill(model)
    assert [(due.key, due.value) for due in taken] == model.items()
