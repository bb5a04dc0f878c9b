"""A receipt names one delivery of one queue, and anything else is refused with Invalid."""

import random
from collections import Counter

import pytest

from kvstore.base.errors import Invalid
from kvstore.base.url_base64 import from_url_base64, to_url_base64
from kvstore.queues.messages import Message
from kvstore.queues.partition import Partition
from kvstore.queues.receipts import _checksum, read_receipt, receipt_of
from kvstore.queues.settings import Settings

ID, PARTITION, SETTINGS = "3f" + "a" * 30, Partition(b"jobs", 63), Settings(0.5, 50, 2, 9)
MESSAGE = Message(ID, b"value", 7, PARTITION.claim_key(ID, "0b" * 8), 99, PARTITION.due_key(1 << 52, ID))
RECEIPT = receipt_of("default", b"jobs", MESSAGE, SETTINGS)


def test_a_receipt_holds_the_delivery_and_its_settings():
    message, settings = read_receipt("default", b"jobs", RECEIPT)
    assert (message.id, message.attempt, message.key, message._due_key) == (ID, 7, MESSAGE.key, MESSAGE._due_key)
    assert settings == SETTINGS


@pytest.mark.parametrize(
    "arguments",
    [("other", b"jobs", RECEIPT), ("default", b"job", RECEIPT)]
    + [("default", b"jobs", text) for text in ("", "é", RECEIPT[:-2], RECEIPT * 9)],
)
def test_a_foreign_or_damaged_receipt_is_refused(arguments):
    with pytest.raises(Invalid):
        read_receipt(*arguments)


def test_any_contents_with_a_right_checksum_are_read_or_refused():
    rng, outcomes = random.Random(1), Counter()
    for _ in range(3_000):
        data = bytearray(from_url_base64(RECEIPT)[4:])
        start = rng.randrange(len(data))
        data[start : start + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        text = to_url_base64(_checksum("default", b"jobs", bytes(data)) + data)
        try:
            outcomes[len(read_receipt("default", b"jobs", text)[0].id)] += 1
        except Invalid:
            outcomes["invalid"] += 1
    assert outcomes.keys() == {32, "invalid"}
