"""An import fails if its input says that it is only a part of its source."""

import gzip
import json
import subprocess
import sys

import pytest

from kvstore.cli.records import encode_line
from kvstore.cli.transfer.import_formats import HELD_RECORDS_MAX
from kvstore.remote.failure import CommandFailed
from tests.backups.backup.programs import MAIN
from tests.cli.transfers import lines, read

A, B, C = ({"key": key, "value": "1"} for key in "abc")
EXPORT = [A | {"export_start": True}, B, C | {"export_count": 3}]
EMPTY = {"export_start": True, "export_count": 0}
EMPTY_VALUE, VALUE = {"key": "YQ=="}, {"key": "Yg==", "value": "MQ=="}


def incomplete(text, **options):
    with pytest.raises(CommandFailed) as caught:
        read(text.encode(), **options)
    assert caught.value.code == "INCOMPLETE"
    return caught.value.line()


def dump(*records, **fields):
    return {"header": {"revision": 2}, "kvs": records, "count": len(records)} | fields


@pytest.mark.parametrize("indent", [None, 2], ids=["lines", "pretty"])
@pytest.mark.parametrize(
    ("records", "keys"),
    [
        (EXPORT, 3),
        ([EXPORT], 3),  # as from jq --slurp
        ([*EXPORT, EMPTY, A, *EXPORT], 7),
        ([dict.fromkeys(EMPTY) | record for record in EXPORT], 3),  # as from a data frame
        ([A | {"export_start": True, "export_count": 1}], 1),
        ([A | {"export_start": True, "export_count": "1"}], 1),
        ([A, B], 2),
        ([EMPTY], 0),
        ([[]], 0),
        ([{"items": [A], "more": False, "cursor": None}], 1),
        ([{"header": {}}, dump(VALUE, count="1")], 1),
    ],
)
def test_whole_inputs_are_accepted(records, keys, indent):
    assert len(read(lines(records, indent).encode())) == keys


@pytest.mark.parametrize("indent", [None, 2], ids=["lines", "pretty"])
@pytest.mark.parametrize(
    ("records", "cause", "keys"),
    [
        (EXPORT[:2], "cut off after 2 records", 2),
        (EXPORT[1:], "first record is missing", 2),
        (EXPORT[::2], "has 2 records, but its export_count is 3", 2),
        ([*EXPORT[:1], *EXPORT], "cut off after 1 record", 4),
        ([*EXPORT[:2], EMPTY], "cut off after 2 records", 2),
        ([], "the input is empty", 0),
        ([{"items": [A], "more": True}], "more keys follow", 1),
        ([{"items": [A], "cursor": "abc"}], "more keys follow", 1),
        ([{"cursor": "abc", "items": [A]}], "more keys follow", 1),
        ([dump(VALUE, more=True, count=9)], "more keys follow", 1),
        ([dump(VALUE, count="9")], '"count" is 9', 1),
        ([{"header": {}, "count": 9}], '"count" is 9', 0),
    ],
)
def test_a_part_needs_allow_partial(records, cause, keys, indent):
    text = lines(records, indent)
    assert cause in incomplete(text) == incomplete(text, skip_bad=True)
    assert len(read(text.encode(), allow_partial=True)) == keys


def test_an_export_that_is_cut_at_any_byte_fails():
    whole = lines(EXPORT).encode().rstrip()
    for size in range(len(whole)):
        with pytest.raises(CommandFailed):
            read(whole[:size])


def test_only_a_header_row_makes_a_file_without_records_whole():
    assert read(b"key,value\n") == []
    for text, options in (("\ufeff\n# note\n", {}), ("\n", {"format": "csv"}), ("", {"no_header": True})):
        assert "empty" in incomplete(text, **options)


def test_a_resumed_import_counts_the_records_that_it_skips():
    assert len(read(lines(EXPORT).encode(), from_line=3)) == 1
    assert read(lines(EXPORT).encode(), from_line=4) == []
    assert "cut off" in incomplete(lines(EXPORT[:2]), from_line=2)
    with pytest.raises(CommandFailed, match="ends before --from-line 30"):
        read(lines(EXPORT).encode(), from_line=30)


def test_an_etcd_dump_needs_one_value_to_show_that_the_others_are_empty():
    assert read(lines([dump(EMPTY_VALUE, VALUE, EMPTY_VALUE)]).encode()) == [(b"a", b""), (b"b", b"1"), (b"a", b"")]
    late = dump(*[EMPTY_VALUE] * (HELD_RECORDS_MAX + 1), VALUE)
    for records in ([dump(EMPTY_VALUE)], [dump(VALUE), dump(EMPTY_VALUE)], [late], [EMPTY_VALUE]):
        assert "--keys-only" in incomplete(lines(records), format="etcd", allow_partial=True)
        assert (b"a", b"") in read(lines(records).encode(), format="etcd", allow_empty_values=True)


@pytest.mark.medium
def test_a_keys_only_dump_in_a_pipe_blanks_no_value(ctl):
    ctl("put", "a", "precious")
    assert "INCOMPLETE" in ctl("import", "-", stdin=lines([dump(*[EMPTY_VALUE] * 5_000)]).encode(), exit_code=1).stderr
    assert ctl.json("get", "a")["value"] == "precious"


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["cut off", "cut gzip", "bad line", "expiry"])
def test_a_fault_at_the_end_of_a_file_writes_nothing(ctl, tmp_path, fault):
    good = b"".join(encode_line(b"%d" % number, b"") for number in range(2_500))
    (file := tmp_path / "file").write_bytes(
        {
            "cut off": lines(EXPORT[:1]).encode() + good,
            "cut gzip": gzip.compress(good)[:-4],
            "bad line": good + b"bad",
            "expiry": good + lines([A | {"expires": 5}]).encode(),
        }[fault]
    )
    error = json.loads(ctl.error("import", str(file), "-o", "json", exit_code=1))
    assert (error["imported"], error["next_line"], ctl.json("count")) == (0, 1, {"count": 0})


@pytest.mark.medium
def test_a_checked_file_reports_each_skipped_line_once(ctl, tmp_path):
    (file := tmp_path / "file").write_text(lines([A, 5, B]))
    assert ctl("import", str(file), "--skip-bad", exit_code=1).stderr.count(":2: skipped") == 1
    assert ctl.json("count") == {"count": 2}


@pytest.mark.medium
def test_a_file_as_standard_input_is_read_from_its_position(ctl, tmp_path):
    (path := tmp_path / "file").write_text(lines([A, B, C]))
    command = [sys.executable, "-c", MAIN, "--endpoints", ctl.endpoints, "import", "-"]
    with path.open("rb", buffering=0) as file:
        file.readline()
        subprocess.run(command, stdin=file, check=True, capture_output=True)
    assert ctl("scan", "--keys-only").stdout.split() == ["b", "c"]


@pytest.mark.medium
def test_a_limited_scan_and_a_cut_export_fail_in_a_pipe(ctl):
    ctl("import", "-", stdin=b"".join(encode_line(b"%04d" % number, b"") for number in range(1_500)))
    scan, export = ctl("scan", "--limit", "2", "-o", "json").stdout_bytes, ctl("export", "-").stdout_bytes
    for part in (scan, b"".join(export.splitlines(keepends=True)[:1_200]), b""):
        error = ctl("import", "-", stdin=part, exit_code=1).stderr
        assert ("INCOMPLETE" in error, "--from-line" in error) == (True, False)
        ctl("import", "-", "--allow-partial", stdin=part)
    assert ctl.json("import", "-", stdin=export + export)["imported"] == 3_000
