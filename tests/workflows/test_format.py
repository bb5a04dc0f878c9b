"""The stored format of runs. The golden bytes must stay readable in every later release."""

import json
from random import Random

import msgspec
import pytest

from kvstore.base.limits import KEY_BYTES_MAX
from kvstore.client import Invalid
from kvstore.runs import keys, limits, records, transitions, views
from kvstore.runs.errors import UnreadableRecord
from kvstore.runs.records import Entry, Failure, Message, Owner, Parent, Run, WorkerInfo
from kvstore.server.state.key_groups import group_of

GOLDEN = [
    (
        Run(
            "a",
            "w",
            "failed",
            "n",
            1,
            2,
            version=3,
            due_at=4,
            expires_at=5,
            worker="x",
            claims=6,
            crashes=7,
            retries=8,
            retried_at=9,
            waiting_for="s",
            error=Failure("E", "m", "t", "p"),
            parent=Parent("b", "o", "q"),
            deleting=True,
        ),
        b"\x01\xde\x00\x12\xa2id\xa1a\xa4name\xa1w\xa6status\xa6failed\xa5nonce\xa1n\xaacreated_at\x01"
        b"\xaaupdated_at\x02\xa7version\x03\xa6due_at\x04\xaaexpires_at\x05\xa6worker\xa1x\xa6claims\x06"
        b"\xa7crashes\x07\xa7retries\x08\xaaretried_at\x09\xabwaiting_for\xa1s"
        b"\xa5error\x84\xa4type\xa1E\xa7message\xa1m\xa9traceback\xa1t\xa8position\xa1p"
        b"\xa6parent\x83\xa2id\xa1b\xa5nonce\xa1o\xa8position\xa1q\xa8deleting\xc3",
    ),
    (
        Entry("1", "step", "s", "completed", 1, 2, order=3, attempts=4, due_at=5, value=b"\xc0", after=2, ref="r"),
        b"\x01\x8c\xa8position\xa11\xa4kind\xa4step\xa4name\xa1s\xa6status\xa9completed\xaastarted_at\x01"
        b"\xabfinished_at\x02\xa5order\x03\xa8attempts\x04\xa6due_at\x05\xa5value\xc4\x01\xc0\xa5after\x02\xa3ref\xa1r",
    ),
    (
        Message("signal", 1, "i", "go", b"\xc3"),
        b"\x01\x85\xa4kind\xa6signal\xa7sent_at\x01\xa2id\xa1i\xa4name\xa2go\xa5value\xc4\x01\xc3",
    ),
    (Owner("w", "n", 1), b"\x01\x83\xa6worker\xa1w\xa5nonce\xa1n\xa5claim\x01"),
    (WorkerInfo(["w"], 1, 2), b"\x01\x83\xa9workflows\x91\xa1w\xaastarted_at\x01\xabconcurrency\x02"),
]


@pytest.mark.parametrize(("record", "data"), GOLDEN, ids=[type(record).__name__ for record, _ in GOLDEN])
def test_golden_records(record, data):
    written_format = b"\x02" if type(record) is Run else b"\x01"  # a Run of format 1 is only read
    written = records.encode(record)  # the width of the map's header depends on how many fields the class has
    assert (written[:1], msgspec.msgpack.decode(written[1:])) == (written_format, msgspec.msgpack.decode(data[1:]))
    assert records.decode(type(record), data) == record
    extended = b"\x01" + msgspec.msgpack.encode(msgspec.msgpack.decode(data[1:]) | {"later": 1})
    assert records.decode(type(record), extended) == record
    with pytest.raises(UnreadableRecord, match="newer release"):
        records.decode(type(record), b"\x03" + data[1:])


def test_golden_keys():
    run = keys.RunKeys("a")
    assert [put.key for put in transitions.create(GOLDEN[0][0], b"").then] == [
        b"workflows/03/run/{a}/record",
        b"workflows/03/run/{a}/owner",
        b"workflows/03/held/x/a",
        b"workflows/03/due/w/3/00000000000004/a",
        b"workflows/03/expiry/00000000000005/a",
        b"workflows/03/run/{a}/input",
        b"workflows/03/started/00000000000001/a",
    ]
    others = (run.entry("1"), run.signal("{/}%"), run.child("2"), run.cancel, run.result, run.signals, run.wake)
    assert b" ".join(key.removeprefix(run.prefix) for key in others) == (
        b"journal/1 inbox/signal/%7B%2F%7D%25 inbox/child/2 inbox/cancel result signals wake"
    )


def test_any_id_has_its_own_key_group():
    rng = Random(1)
    for _ in range(500):
        run_id = "".join(rng.choices("a/{}%2F\n\0é ", k=rng.randint(1, 12)))
        run = keys.RunKeys(run_id)
        assert group_of(run.entry(run_id)) == run.prefix[:-1]
        assert keys.parse_timed(run.due(run_id, None, 7)) == (7, run_id)
        assert keys.parse_held(run.held(run_id)) == (run_id, run_id)


def test_the_longest_keys_fit():
    longest = "x" * limits.ID_BYTES_MAX
    run = keys.RunKeys(longest)
    due = run.due("n" * limits.NAME_BYTES_MAX, 2**63, 2**63)
    child = run.child("p" * limits.POSITION_BYTES_MAX)
    assert max(map(len, (due, child, run.signal(longest), run.held(longest)))) <= KEY_BYTES_MAX


@pytest.mark.parametrize("run_id", ["", "..", "/" * 67, "\udc80", 7], ids=ascii)
def test_unusable_ids(run_id):
    with pytest.raises(Invalid, match="run id"):
        transitions.create(transitions.new_run(run_id, "w", nonce="n", now=1), b"")


def test_damaged_bytes_are_read_or_refused():
    rng, refused = Random(2), 0
    for _ in range(3_000):
        record, data = rng.choice(GOLDEN)
        at = rng.randrange(len(data))
        data = data[:at] + rng.randbytes(1) + data[at + rng.choice((0, 1, 1, 1, 9)) :]
        refused += records.try_decode(type(record), data) is None
        json.dumps(views.to_json(views.value_of(data[1:])), allow_nan=False)
        keys.parse_timed(keys.RunKeys("a").started(1) + data[at : at + 3])
    assert 0 < refused < 3_000


def test_json_of_values_that_json_lacks():
    assert views.to_json({1: b"\xff", (1, 2): float("nan")}) == {"1": "/w==", "[1, 2]": "nan"}
    assert "too deeply" in json.dumps(views.to_json(views.value_of(b"\x91" * 300 + b"\xc0")))
