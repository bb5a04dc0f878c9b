"""Any bytes survive import and export, and are escaped for a terminal."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cli.keys.data import KEY
from kvstore.cli.records import BadLine, decode_fields, encode_line, field, parse_line, readable, shortened, typed
from kvstore.remote.shard_routes import field_bytes


def decode_line(line):
    return decode_fields(parse_line(line))


@given(st.binary(), st.binary())
def test_a_line_carries_any_bytes(key: bytes, value: bytes) -> None:
    line = encode_line(key, value)
    assert decode_line(line) == (key, value)
    assert line.count(b"\n") == 1


@given(st.text(), st.text())
def test_text_stays_readable(key: str, value: str) -> None:
    try:
        line = encode_line(key.encode(), value.encode())
    except UnicodeEncodeError:
        return  # a lone surrogate cannot be encoded as UTF-8
    assert msgspec.json.decode(line) == {"key": key, "value": value}


def test_each_field_chooses_its_own_form() -> None:
    assert field("key", b"a") == {"key": "a"}
    assert field("value", b"\xff\x00") == {"value_base64": "/wA="}
    assert decode_line(b'{"key": "a", "value_base64": "/wA=", "mod_revision": 7}') == (b"a", b"\xff\x00")
    assert decode_line(b'{"key_base64": "", "value": "\\u00e4"}') == (b"", "ä".encode())


@pytest.mark.parametrize(
    ("line", "says"),
    [
        (b"", "truncated"),
        (b"hello", "malformed"),
        (b"[1]", "object"),
        (b'{"key": "a"}', "'value' and 'value_base64'"),
        (b'{"value": "a"}', "'key' and 'key_base64'"),
        (b'{"key": "a", "key_base64": "YQ==", "value": "1"}', "'key' and 'key_base64'"),
        (b'{"key": "a", "value": 1}', "str"),
        (b'{"key": "a", "value_base64": "%%%"}', "value_base64"),
        (b'{"key": "a", "value": "\xff"}', "UTF-8"),
        (b'{"key": "a", "value": "1"} x', "trailing"),
        (b'{"key": "a", "value": "' + b"[" * 10_000, "truncated"),
    ],
)
def test_bad_lines_say_what_is_wrong(line: bytes, says: str) -> None:
    with pytest.raises(BadLine) as caught:
        decode_line(line)
    assert says.lower() in str(caught.value).lower()  # part of the wording comes from msgspec and may change


@given(st.binary(max_size=200))
def test_hostile_lines_are_refused_never_worse(data: bytes) -> None:
    for line in (data, b'{"key": "' + data + b'", "value": ""}'):
        try:
            decode_line(line)
        except BadLine as error:
            assert str(error)


@given(st.binary(), st.binary())
def test_readable_is_printable_and_distinguishes_bytes(one: bytes, other: bytes) -> None:
    assert readable(one).isprintable()
    assert (readable(one) == readable(other)) == (one == other)


@given(st.one_of(st.binary(), st.text().map(lambda text: text.encode("utf-8", "replace"))))
def test_a_key_that_was_shown_can_be_typed_again(key: bytes) -> None:
    assert typed(key).isprintable()
    assert KEY.convert(typed(key), None, None) == key
    assert field_bytes(field("start", key), "start") == key


def test_only_what_can_not_be_typed_is_shown_as_base64() -> None:
    assert [typed(key) for key in (b"", b"a b", "ä\\".encode())] == ["", "a b", "ä\\"]
    assert [typed(key) for key in (b"\x00\xff", b"@base64:YQ==")] == ["@base64:AP8=", "@base64:QGJhc2U2NDpZUT09"]


def test_readable_leaves_text_alone_and_escapes_the_rest() -> None:
    assert readable("Grüße 🎉".encode()) == "Grüße 🎉"
    assert readable(b"\x1b[31mred\n") == "\\x1b[31mred\\n"
    assert readable(b"\xff\\") == "\\xff\\\\"


def test_long_values_are_cut_and_say_so() -> None:
    assert shortened(b"abc", 10) == "abc"
    cut = shortened(b"x" * 5_000, 40)
    assert len(cut) == 40
    assert cut.endswith("… (5,000 bytes)")


def test_base64_wins_over_the_escaped_text_that_some_documents_have_beside_it():
    assert field_bytes({"at": "\x00\\xff", "at_base64": "AP8="}, "at") == b"\x00\xff"
