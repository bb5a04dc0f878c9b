"""Files import like a clean one however they were saved, or the error names the cause and the line."""

import base64
import bz2
import csv
import gzip
import io
import json
import lzma
import random
from pathlib import Path

import pytest

from kvstore.cli.records import encode_line
from kvstore.cli.text_input import RECORD_CHARS_MAX
from kvstore.cli.transfer import json_stream
from kvstore.cli.transfer.import_reader import Reader
from kvstore.remote.failure import CommandFailed
from tests.cli.conftest import Kvctl
from tests.cli.serve_process import running
from tests.cli.transfers import lines, read, unmarked

DATA = {"city": "Zürich", "#2": 'a,b;"c"|d\te', "007": ""}
PAIRS = [(key.encode(), value.encode()) for key, value in DATA.items()]
RECORDS = [{"key": key, "value": value} for key, value in DATA.items()]
GOOD = b'{"key": "a", "value": "1"}\n'


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def table(delimiter: str) -> str:
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter, lineterminator="\n").writerows([("Key", "Value"), *DATA.items()])
    return text.getvalue()


ETCD = [{"key": b64(key), "create_revision": 2} | ({"value": b64(value)} if value else {}) for key, value in PAIRS]
CONSUL = [{"key": key.decode(), "flags": 0, "value": b64(value)} for key, value in PAIRS]
FILES = {
    "lines": lines(RECORDS),
    "comments": "// note\n\n# note\n" + lines(RECORDS),
    "pretty": "// note\n" + lines(RECORDS, 2),
    "array": lines([RECORDS]),
    "pretty array": lines([RECORDS], 1),
    "export": lines([RECORDS[0] | {"export_start": True}, RECORDS[1], RECORDS[2] | {"export_count": 3}]),
    "scan": lines([{"items": RECORDS, "more": False, "seconds": 12.5e30}]),
    "etcd": lines([{"header": {"revision": 9}, "kvs": ETCD, "count": 3}, {"header": {}}]),
    "consul": lines([CONSUL], 4),
    "title": "sep=;\nCities\n\n" + table(";") + ";\n",
    **{f"csv {delimiter!r}": table(delimiter) for delimiter in ",;\t|"},
}


@pytest.mark.parametrize("name", FILES)
def test_encodings_line_ends_and_compression(name: str) -> None:
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"):
        for end in ("\n", "\r\n", "\r", "\r\r\n"):
            assert read(FILES[name].replace("\n", end).encode(encoding)) == PAIRS, (encoding, end)
    for module in (gzip, bz2, lzma):
        assert read(module.compress(FILES[name].encode("utf-16"))) == PAIRS
    assert read(FILES[name].encode("cp1252"), encoding="cp1252") == PAIRS


def test_documents_may_be_split_anywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    padding = "[]\r\n" * 60  # more than format detection reads ahead
    text = padding + (FILES["scan"] + FILES["pretty"] + FILES["export"]).replace("\n", "\r\n")
    for size in range(1, 60):
        monkeypatch.setattr(json_stream, "READ_CHARS", size)
        assert read(text.encode()) == PAIRS * 3
        with pytest.raises(CommandFailed, match=f"f:{len(text.splitlines()) + 1}: "):
            read(text.encode() + b"x")


def test_a_single_line_dump_exceeds_the_record_limit_and_resumes_from_its_start() -> None:
    pairs = [(b"\xff%d" % number, bytes(1_300_000)) for number in range(12)]
    dump = lines([{"header": {}, "kvs": [{"key": b64(key), "value": b64(value)} for key, value in pairs]}]).encode()
    assert len(dump) > RECORD_CHARS_MAX
    chunks = list(Reader(io.BytesIO(dump), "f", 1, False).chunks())
    assert [pair for chunk in chunks for pair in chunk.pairs] == pairs
    assert {(chunk.first, chunk.last + 1) for chunk in chunks} == {(1, 1)}


def test_csv_layouts() -> None:
    assert read(b"a;1\n", no_header=True) == read(b"a:1\n", no_header=True, delimiter=":") == [(b"a", b"1")]
    assert read(b"BMW,1\n", no_header=True) == [(b"BMW", b"1")]  # begins like a bitmap
    assert read(b"id, value_base64, key\n1, /w==, a\n") == [(b"a", b"\xff")]
    data = b'key,value\na,"1\r\n2"\nb,3\n'
    assert read(data) == [(b"a", b"1\r\n2"), (b"b", b"3")]
    assert read(data, from_line=3) == [(b"b", b"3")]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (GOOD + b'{"key": "b", "value": null}', "2: value is null"),
        (b'{"key": "b", "value": {}}', "1: value must be a string, not an object"),
        ('{"key": "b", "value_base64": "é"}'.encode(), "1: value_base64 is not base64"),
        (GOOD + b'{"x":' + b"[" * 100_000, "2: JSON is nested too deeply"),
        (b'[\n{"x":' + b"[" * 100_000, "2: JSON is nested too deeply"),
        (GOOD + b'{"key": "b", "value": "\xe9"}', "2: .*--encoding"),
        (b"key,value\na,1\nb,\xe9", "3: .*--encoding"),
        (b"key,value\na,1,5", "2: expected 2 fields"),
        (b'key,value\na,"1\nb,2\n', "2: CSV is malformed"),
        (b"a,1\n", "1: .*--no-header"),
        (b"[" + GOOD + b", 5]", "2: record 2: expected an object"),
        (b"[" + GOOD, "2: .*truncated"),
        (gzip.compress(GOOD * 3, mtime=0)[:-4], "4: the gzip data is truncated"),
        (b"```json\n" + GOOD, "1: .*Markdown"),
        (b"PK\x03\x04", "1: .*ZIP"),
        (b"\x28\xb5\x2f\xfd", "1: .*zstd -dc"),
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1".ljust(512, b"\0") + b"\x09\x08\x10\0\0\x06\x05\0" * 2, "1: .*Excel"),
        (gzip.compress(b"meta.json".ljust(512, b"\0")), "1: this is a Consul snapshot"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_errors_name_the_cause_and_line(data: bytes, message: str) -> None:
    with pytest.raises(CommandFailed, match=f"^f:{message}"):
        read(data)


def test_a_bad_first_line_is_skipped_as_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    for first in (
        b"{",
        b'{"key": "x",',
        b"[INFO] start",
        b'{"count": 1}',
        b'{"header": "v1"}',
        b"x" * (2 * RECORD_CHARS_MAX + 9),
    ):
        assert read(first + b"\n" + GOOD + b"bad\n", skip_bad=True) == [(b"a", b"1")]
        assert [line.split(": ")[0] for line in capsys.readouterr().err.splitlines()] == ["f:1", "f:3"]


@pytest.mark.slow
def test_mutated_files_only_raise_their_own_errors() -> None:
    rng = random.Random(1)
    seeds = [text.encode(encoding) for text in FILES.values() for encoding in ("utf-8", "utf-16")]
    seeds += [gzip.compress(seeds[0], mtime=0), bz2.compress(seeds[0]), lzma.compress(seeds[0])]
    codes = set()
    for _ in range(4_000):
        data = bytearray(rng.choice(seeds))
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(5)] = rng.choices(b'{}[]",:\\\r\n\0\xff/#1e ', k=rng.randrange(3))
        try:
            read(bytes(data), skip_bad=rng.random() < 0.5)
        except CommandFailed as failed:
            codes.add(failed.code)
    assert codes == {"BAD_INPUT", "INCOMPLETE"}


@pytest.mark.slow
@pytest.mark.parametrize("limit", [100, 2_000_000])
def test_the_value_limit_of_the_cluster_rejects_single_lines(tmp_path: Path, limit: int) -> None:
    first, last = encode_line(b"a", b"x" * limit), encode_line(b"c", b"")
    data = first + encode_line(b"b", b"x" * (limit + 1)) + last
    with running("--name", "n1", "--data", str(tmp_path), "--max-value-bytes", str(limit)) as (_, url):
        ctl = Kvctl(url)
        error = json.loads(ctl("import", "-", "-o", "json", stdin=data, exit_code=1).stderr)
        assert (error["error"], error["line"], error["next_line"], error["imported"]) == ("TOO_LARGE", 2, 2, 2)
        ctl("delete-range", "--all", "--yes")
        assert ctl("import", "-", "--skip-bad", stdin=data, exit_code=1).stderr.startswith("stdin:2: skipped: key b")
        assert unmarked(ctl("export", "-").stdout_bytes) == first + last


@pytest.mark.parametrize(
    ("cell", "ttl_ms"),
    [("7.200000E+06", 7_200_000), ("1,2340e3", 1_234), ("1.23457E+06", None), ("7.2E+06", None), ("1.2345E+03", None)],
)
def test_a_ttl_in_scientific_notation_must_be_exact(cell, ttl_ms):
    chunks = Reader(io.BytesIO(f"key;value;ttl_ms\na;1;{cell}\n".encode()), "f", 1, False).chunks()
    if ttl_ms:
        assert next(chunks).ttls_ms == {0: ttl_ms}
    else:
        with pytest.raises(CommandFailed, match=r"f:2: .*must show every digit"):
            next(chunks)
