"""Log lines stay readable and parsable, whatever is logged."""

import io
import json
import logging
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from kvstore.cli.server import logs


class Sink:
    def __init__(self, form: str) -> None:
        self.stream = io.StringIO()
        self.handler = logs.configure(node="n1", form=form, level="info", stream=self.stream)

    def lines(self) -> list[str]:
        return self.stream.getvalue().splitlines()


@pytest.fixture(params=["text", "json"])
def sink(request: pytest.FixtureRequest) -> Iterator[Sink]:
    root = logging.getLogger()
    level = root.level
    made = Sink(request.param)
    yield made
    root.removeHandler(made.handler)
    root.setLevel(level)


log = logging.getLogger("kvstore.server.replica.apply")


def test_level_node_logger_and_fields_are_on_the_line(sink: Sink) -> None:
    log.debug("not asked for")
    log.warning("became %s", "leader", extra={"shard": 2, "term": 3, "key": b"\xff", "names": {"a": 1}})
    (line,) = sink.lines()
    if isinstance(sink.handler.formatter, logs.JsonFormatter):
        parsed: dict[str, Any] = msgspec.json.decode(line)
        assert parsed.pop("time").endswith("Z")
        assert parsed == {
            "level": "warning", "node": "n1", "logger": "kvstore.server.replica.apply", "message": "became leader",
            "shard": 2, "term": 3, "key": "\\xff", "names": {"a": 1},
        }  # fmt: skip
    else:
        stamp, _, rest = line.partition(" ")
        assert stamp.endswith("Z")
        assert rest == "WARNING n1 replica.apply: became leader shard=2 term=3 key=b'\\xff' names={'a': 1}"


def test_a_message_can_not_forge_a_second_line(sink: Sink) -> None:
    log.error("one\n2026-01-01T00:00:00Z ERROR n2 two", extra={"from": "a\nb"})
    assert len(sink.lines()) == 1


def test_control_characters_are_escaped_everywhere(sink: Sink) -> None:
    text = "a\x1b[2J\x9b2J\rb\x85c\u2028d\u202ee\x7f\x0b"
    log.error("%s", text, extra={"run_id": text, text: 1}, exc_info=ValueError(text))
    assert all(line.isprintable() for line in sink.stream.getvalue().split("\n"))
    if isinstance(sink.handler.formatter, logs.JsonFormatter):
        parsed = json.loads(sink.stream.getvalue())
        assert (parsed["message"], parsed["run_id"], parsed["exception"]) == (text, text, f"ValueError: {text}")
    else:
        assert sink.stream.getvalue().count(ascii(text)[1:-1]) == 4


def test_a_traceback_stays_with_its_line(sink: Sink) -> None:
    try:
        raise ValueError("deep")
    except ValueError:
        log.exception("it failed")
    first, *others = sink.lines()
    assert "it failed" in first
    if isinstance(sink.handler.formatter, logs.JsonFormatter):
        assert others == []
        assert "ValueError: deep" in msgspec.json.decode(first)["exception"]
    else:
        assert all(line.startswith("    ") for line in others)
        assert others[-1].endswith("ValueError: deep")


def test_fields_that_json_cannot_hold_are_still_logged(sink: Sink) -> None:
    """Covers 128-bit integers and file names that are not valid UTF-8."""
    log.warning("can't read %s", b"/x\xff".decode("utf-8", "surrogateescape"), extra={"node_id": 1 << 100})
    (line,) = sink.lines()
    if isinstance(sink.handler.formatter, logs.JsonFormatter):
        parsed = json.loads(line)
        assert (parsed["node_id"], parsed["message"]) == (1 << 100, "can't read /x\udcff")
    else:
        assert line.endswith(f"node_id={1 << 100}")


def test_fields_never_overwrite_the_standard_ones(sink: Sink) -> None:
    log.info("hello", extra={"node": "n9", "level": "none"})
    (line,) = sink.lines()
    if isinstance(sink.handler.formatter, logs.JsonFormatter):
        assert msgspec.json.decode(line)["node"] == "n1"
        assert msgspec.json.decode(line)["level"] == "info"
