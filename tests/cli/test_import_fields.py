"""An import stores the meaning of each field or refuses the record, and parses none that would fill its memory."""

import io
import json
import random
import tracemalloc

import pytest

from kvstore.cli.text_input import RECORD_PARTS_MAX
from kvstore.cli.transfer import csv_input, json_stream
from kvstore.cli.transfer.import_formats import ImportOptions
from kvstore.cli.transfer.import_reader import Reader
from kvstore.remote.failure import CommandFailed
from tests.cli.transfers import lines, read

PLAIN = {"key": "a", "value": "MQ=="}
CONSUL = {"key": "a", "flags": 0, "value": "MQ=="}
ETCD = {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "MQ=="}


def each_form(name, value):
    record = PLAIN | {name: value}
    texts = lines([record]), lines([record], 2), lines([[record]]), f"key,value,{name}\na,MQ==,{value}\n"
    return [text.encode() for text in texts]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, 300) for name in ("ttl", "TTL", "ttlSec", "pttl", "ttl_seconds", "expiration_ttl", "expiration")),
        *((name, "2030-01-01") for name in ("expiresAt", "Expiry Date", "valid_until", "deleted_at")),
        *((name, True) for name in ("base64", "isBase64Encoded", "b64", "compressed", "tombstone")),
        ("value_encoding", "base64"),
        ("expires", {"seconds": 5}),
        ("lease", 7),
        ("db", 1),
        ("label", "prod"),
    ],
)
def test_a_field_with_a_meaning_is_refused_unless_it_is_ignored(name, value):
    for data in each_form(name, value):
        with pytest.raises(CommandFailed, match=f"the field '{name}' .*--ignore-field"):
            read(data)
        assert read(data, ignore_field=(name.upper(),)) == [(b"a", b"MQ==")]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, 300) for name in ("bottle", "settled", "release", "experience", "thumbnail_base64", "version")),
        *(("ttl", value) for value in (None, "", 0, -1)),
        ("base64", False),
        ("encoding", "UTF-8"),
        ("lease", "0"),
        ("flags", "x"),
    ],
)
def test_other_fields_are_ignored(name, value):
    for data in each_form(name, value):
        assert read(data) == [(b"a", b"MQ==")]


def test_a_ttl_is_stored_in_every_form_unless_it_is_ignored():
    for data in (*each_form("ttl_ms", 5_000), lines([PLAIN | {"ttl_ms": 5_000, "ttl": 5}]).encode()):
        for ignored, ttls_ms in (((), {0: 5_000}), (("ttl_ms", "ttl"), {})):
            (chunk,) = Reader(io.BytesIO(data), "f", 1, False, ImportOptions(ignore_field=ignored)).chunks()
            assert chunk.ttls_ms == ttls_ms


@pytest.mark.parametrize(
    ("document", "name"),
    [
        ({"header": {}, "kvs": [ETCD | {"lease": 7}]}, "lease"),
        ([CONSUL | {"flags": 42}], "flags"),
        ([CONSUL | {"namespace": "team", "partition": "default"}], "namespace"),
    ],
)
def test_a_dump_loses_no_field_unasked(document, name):
    with pytest.raises(CommandFailed, match=f"the field '{name}'"):
        read(lines([document]).encode())
    assert read(lines([document]).encode(), ignore_field=(name,)) == [(b"a", b"1")]


@pytest.mark.parametrize(
    "documents",
    [[[CONSUL, PLAIN]], [[PLAIN, CONSUL]], [[CONSUL], PLAIN], [[PLAIN], {"kvs": [ETCD]}], [{"kvs": [ETCD]}, [CONSUL]]],
)
def test_a_file_has_one_format(documents):
    with pytest.raises(CommandFailed, match=r"record 2: this record has the format .*--format"):
        read(lines(documents).encode())


@pytest.mark.parametrize(("form", "record"), [("etcd", ETCD), ("consul", CONSUL), ("consul", CONSUL | {"flags": "0"})])
def test_a_record_that_may_be_base64_needs_a_format(form, record):
    for records in ([record], [PLAIN, record]):
        with pytest.raises(CommandFailed, match=f"--format {form} to decode"):
            read(lines(records).encode())
    assert read(lines([record]).encode(), format=form) == [(b"a", b"1")]
    assert read(lines([record]).encode(), format="json")[0][1] == b"MQ=="
    assert read(lines([record | {"value": "plain text"}, record]).encode())[1][1] == b"MQ=="


def test_the_output_of_kvctl_is_never_taken_for_base64(ctl):
    ctl("put", "name", "anna")
    for command in (("get", "name"), ("scan",)):
        assert read(ctl(*command, "-o", "json").stdout_bytes) == [(b"name", b"anna")]


def test_the_key_and_the_value_cannot_be_ignored(ctl):
    assert "needs its key" in ctl("import", "-", "--ignore-field", "Value", exit_code=2).stderr


PARTS = 10 * RECORD_PARTS_MAX
CROWDED = {
    "a line": lambda: '{"key":"a","value":[' + "{}," * PARTS + "{}]}",
    "a second line": lambda: lines([PLAIN]) + '{"key":"a","value":[' + "{}," * PARTS + "{}]}",
    "many fields": lambda: "{" + "".join(f'"{number}":0,' for number in range(PARTS // 3)) + '"key":"a"}',
    "in an array": lambda: '[{"x":[' + "[]," * PARTS + "[]]}]",
    "over several lines": lambda: '{ "x":\n[' + "{}," * PARTS + "{}]}",
    "a first row": lambda: "ab," * PARTS,
    "a row": lambda: "key,value\n" + "ab," * PARTS,
    "a row of many lines": lambda: "key,value\n" + ("ab," * 1_000 + '"\n",') * (PARTS // 1_000),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CROWDED)
def test_a_record_of_tiny_parts_is_refused_before_it_fills_the_memory(name):
    data = CROWDED[name]().encode()
    tracemalloc.start()
    try:
        with pytest.raises(CommandFailed, match=r"more than 100,000|CSV header|truncated"):
            read(data)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 10 * len(data), "parsed, each part takes twenty times its size"


@pytest.mark.slow
def test_separators_inside_a_value_are_not_parts():
    value = '[{"a\\",\n' * 2 * RECORD_PARTS_MAX
    record, cell = {"key": "a", "value": value}, value.replace('"', '""')
    for text in (lines([record]), lines([[record, record]]), f'key,value\na,"{cell}"', f'key, value\na, "{cell}"'):
        assert set(read(text.encode())) == {(b"a", value.encode())}


def parts_of(value):
    members = list(value.values()) if isinstance(value, dict) else value
    return max(1, len(members)) + sum(map(parts_of, members)) if isinstance(members, list) else 0


def test_parts_are_counted_as_the_parsers_would_find_them(monkeypatch):
    rng = random.Random(1)
    monkeypatch.setattr(json_stream, "RECORD_PARTS_MAX", 5)

    def text():
        return "".join(rng.choices('a"\\,[]{} ^', k=rng.randrange(5)))

    def value(depth):
        members = [value(depth - 1) if depth and rng.random() < 0.4 else text() for _ in range(rng.randrange(4))]
        return members if rng.random() < 0.5 else {text(): member for member in members}

    for _ in range(1_000):
        made = value(3)
        assert json_stream.is_crowded(f" {json.dumps(made)},[,,,,,,,,,", 1) == (parts_of(made) > 5), made
        row, layout = text() + text() + "a", csv_input.Layout(rng.choice(",^]\\"), padded=rng.random() < 0.5)
        cells = next(csv_input.csv.reader([row], delimiter=layout.delimiter, skipinitialspace=layout.padded))
        assert csv_input._separators(row, layout) == len(cells) - 1, (row, layout)


@pytest.mark.parametrize(
    ("rows", "as_csv", "as_text"),
    [
        ('a\t"hello"\n', [(b"a", b"hello")], [(b"a", b'"hello"')]),
        ('a\t"Open\nb\t5"\n', [(b"a", b"Open\nb\t5")], [(b"a", b'"Open'), (b"b", b'5"')]),
        ("a\t\\N\n", [(b"a", b"\\N")], [(b"a", b"\\N")]),
    ],
)
def test_a_row_between_tabs_that_reads_in_two_ways_needs_its_quoting(rows, as_csv, as_text):
    data = f"key\tvalue\n{rows}".encode()
    with pytest.raises(CommandFailed, match=r":2: .*--quoting"):
        read(data)
    assert read(data, quoting="csv") == read(data.replace(b"key\tvalue", b'"key"\t"value"')) == as_csv
    assert read(data, quoting="none") == as_text


def test_a_spreadsheets_quotes_need_no_option():
    data = b'key|value\na|"{""n"": 1}"\nb|"one, two"\nc|"two\nlines"\nd|"x|y"\n'
    assert [value for _, value in read(data)] == [b'{"n": 1}', b"one, two", b"two\nlines", b"x|y"]
