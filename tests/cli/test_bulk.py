"""Import and export lose nothing, and a failed import reports where it stopped.

The tests use round trips through a real cluster, malformed files, and a client that fails at a chosen frame.
"""

import asyncio
import contextlib
import io
import random
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from kvstore.base.errors import KVError, Overloaded, Timeout, TooLarge
from kvstore.cli.progress import ProgressLine
from kvstore.cli.records import encode_line
from kvstore.cli.transfer import bulk, export
from kvstore.cli.transfer.bulk import Import, put_all
from kvstore.cli.transfer.import_reader import CHUNK_LINES, Reader
from kvstore.client import SyncClient
from kvstore.operations import Item
from kvstore.remote.failure import CommandFailed
from kvstore.testing import ThreadedCluster
from tests.cli.conftest import Kvctl, endpoints_of
from tests.cli.transfers import unmarked


def test_a_round_trip_of_any_bytes(ctl: Kvctl, tmp_path: Path) -> None:
    rng = random.Random(4)
    pairs = {rng.randbytes(rng.randint(1, 480)): rng.randbytes(rng.randint(0, 300)) for _ in range(3_000)}
    pairs |= {f"text/{number}".encode(): f"zäh {number}".encode() for number in range(500)}
    before, after = tmp_path / "before.ndjson", tmp_path / "after.ndjson"
    lines = [encode_line(key, value) for key, value in pairs.items()]
    before.write_bytes(b"".join(lines))
    assert ctl("import", str(before)).stdout.startswith("imported 3,500 keys in ")
    reported = ctl.json("export", str(after))
    assert (reported["exported"], reported["file"]) == (3_500, str(after))
    assert unmarked(after.read_bytes()) == b"".join(encode_line(key, pairs[key]) for key in sorted(pairs))
    assert not list(tmp_path.glob("*.part"))


def test_standard_input_and_output_and_ranges(ctl: Kvctl) -> None:
    reported = ctl.json("import", "-", stdin=b'{"key": "a", "value": "1"}\n\n{"key": "b", "value_base64": "/w=="}')
    assert (reported["imported"], reported["bad_lines"]) == (2, 0)
    assert unmarked(ctl("export", "-").stdout_bytes) == b'{"key":"a","value":"1"}\n{"key":"b","value_base64":"/w=="}\n'
    assert unmarked(ctl("export", "-", "--prefix", "a").stdout_bytes) == b'{"key":"a","value":"1"}\n'
    assert ctl("export", "--start", "b", "-").stderr.startswith("exported 1 key in ")


@pytest.mark.slow
def test_a_large_value_makes_a_frame_of_its_own(ctl: Kvctl) -> None:
    lines = b"".join(encode_line(b"big%d" % number, b"x" * 1_000_000) for number in range(10))
    assert ctl.json("import", "-", stdin=lines)["imported"] == 10
    assert unmarked(ctl("export", "-").stdout_bytes) == lines


@pytest.mark.parametrize(
    ("bad", "says"),
    [
        (b"nonsense", "malformed"),
        (b'{"key": "x"}', "exactly one of 'value' and 'value_base64'"),
        (b'{"key": "", "value": "1"}', "the key has 0 bytes"),
        (b'{"key": "' + b"k" * 481 + b'", "value": "1"}', "the key has 481 bytes"),
    ],
)
def test_a_bad_line_is_named_and_what_stood_before_it_is_in(ctl: Kvctl, bad: bytes, says: str) -> None:
    good = [b'{"key": "k%04d", "value": "1"}' % number for number in range(2_500)]
    content = b"\n".join([*good[:2_200], bad, *good[2_200:]])
    stopped = ctl("import", "-", stdin=content, exit_code=1)
    assert stopped.stderr.startswith("kvctl: BAD_INPUT: stdin:2201: ")
    assert says in stopped.stderr
    assert "resume with --from-line 2201)" in stopped.stderr
    assert len(stopped.stderr.splitlines()) == 1
    assert len(ctl.json("scan", "--limit", "5000")["items"]) == 2_200
    fixed = content.replace(bad, b'{"key": "fixed", "value": "1"}')
    assert ctl.json("import", "-", "--from-line", "2201", stdin=fixed)["imported"] == 301
    assert len(ctl.json("scan", "--limit", "5000")["items"]) == 2_501


def test_bad_lines_may_be_skipped(ctl: Kvctl) -> None:
    content = b'{"key": "a", "value": "1"}\nbad\n{"key": "b", "value": "2"}\n{}\n'
    result = ctl("import", "-", "--skip-bad", stdin=content, exit_code=1)
    assert [line.partition(": ")[0] for line in result.stderr.splitlines()] == ["stdin:2", "stdin:4", "kvctl"]
    assert result.stdout.startswith("imported 2 keys")
    assert [item["key"] for item in ctl.json("scan")["items"]] == ["a", "b"]


def test_files_that_can_not_be_opened(ctl: Kvctl, tmp_path: Path) -> None:
    missing = tmp_path / "missing"
    assert ctl.error("import", str(missing), exit_code=1) == f"kvctl: BAD_INPUT: {missing}: No such file or directory"
    assert ctl.error("export", str(missing / "deeper"), exit_code=1).endswith("No such file or directory")


def test_a_failed_export_leaves_no_file(tmp_path: Path) -> None:
    out = tmp_path / "out"
    out.write_text("the old one")
    Kvctl("http://127.0.0.1:1").error("--timeout", "0.3", "export", str(out), exit_code=1)
    assert out.read_text() == "the old one"
    assert [path.name for path in tmp_path.iterdir()] == ["out"]


class FailingClient:
    """A fake client for which the put of the key `trap` times out and all other puts succeed."""

    def __init__(self, trap: bytes) -> None:
        self._trap = trap
        self.taken = 0

    async def put_many(self, pairs: list[tuple[bytes, bytes]], *, return_exceptions) -> list[int | KVError]:
        results: list[int | KVError] = [1] * len(pairs)
        for place, (key, _) in enumerate(pairs):
            if key == self._trap:
                results[place] = Timeout("no answer")
        self.taken += sum(result == 1 for result in results)
        return results


async def test_a_frame_that_fails_stops_the_import_at_its_first_line() -> None:
    """All lines before the reported one are imported. The frame's outcome is unknown, so the exit code is 5."""
    content = b"".join(encode_line(b"k%05d" % number, b"") for number in range(20_000))
    client = FailingClient(b"k05500")
    reader = Reader(io.BytesIO(content), "f", 1, False)
    run = Import(client, ProgressLine("importing"), from_line=1)  # type: ignore[arg-type]  # what it needs of a client
    with pytest.raises(CommandFailed) as caught:
        await run.run(reader)
    assert caught.value.exit_code == 5
    assert caught.value.fields["next_line"] == 5_001
    assert caught.value.hint == "Importing a line again is safe; resume with --from-line 5001"
    assert caught.value.fields["imported"] < client.taken <= (5 + bulk.FRAMES_MAX) * CHUNK_LINES


class BusyClient:
    """A fake client that accepts half of each batch, rounded up, and rejects the rest, cycling through `errors`."""

    def __init__(self, *errors: KVError) -> None:
        self._errors = errors
        self.asked: list[int] = []

    async def put_many(self, pairs: list[tuple[bytes, bytes]], *, return_exceptions) -> list[int | KVError]:
        self.asked.append(len(pairs))
        taken = (len(pairs) + 1) // 2
        refused = [self._errors[place % len(self._errors)] for place in range(len(pairs) - taken)]
        return [1] * taken + refused


async def test_a_store_that_is_behind_is_waited_for() -> None:
    """A slow disk may need longer than one operation's timeout to clear its backlog. Only rejected puts are resent."""
    pairs = [(b"%d" % number, b"") for number in range(1_000)]
    client = BusyClient(Overloaded("busy"))
    await put_all(client, pairs)  # type: ignore[arg-type]  # what it needs of a client
    assert client.asked == [1_000, 500, 250, 125, 62, 31, 15, 7, 3, 1]
    client = BusyClient(Overloaded("busy"), Timeout("no answer"))
    with pytest.raises(Timeout):
        await put_all(client, pairs)  # type: ignore[arg-type]
    assert client.asked == [1_000]


class LimitedClient:
    """A fake client that takes one batch in each period, and `batches` in all. Time passes only by `sleep`."""

    def __init__(self, period, batches):
        self.now = self._free_at = 0.0
        self._period, self._batches = period, batches

    async def sleep(self, seconds):
        until = self.now + seconds
        await asyncio.sleep(0)
        self.now = max(self.now, until)

    async def put_many(self, pairs, *, return_exceptions):
        if not self._batches:
            return [Overloaded("stalled", retry_after_ms=1_000)] * len(pairs)
        if self.now < self._free_at:
            return [Overloaded("limited", retry_after_ms=round(1_000 * (self._free_at - self.now)))] * len(pairs)
        self._free_at, self._batches = self.now + self._period, self._batches - 1
        return [1] * len(pairs)


@pytest.mark.parametrize("period", [20, 50])
@pytest.mark.parametrize("batches", [6, 5])
async def test_an_import_waits_for_as_long_as_any_frame_makes_progress(monkeypatch, period, batches):
    client = LimitedClient(period, batches)
    monkeypatch.setattr(bulk, "time", SimpleNamespace(monotonic=lambda: client.now))
    monkeypatch.setattr(bulk, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": client.sleep}))
    content = b"".join(encode_line(b"k%05d" % number, b"") for number in range(6 * CHUNK_LINES))

    async def at_once(read):
        return read()

    monkeypatch.setattr(bulk, "in_daemon_thread", at_once)  # so that all frames are in flight together
    run = Import(client, ProgressLine("importing"), from_line=1)
    with contextlib.nullcontext() if batches == 6 else pytest.raises(CommandFailed, match="stalled"):
        await run.run(Reader(io.BytesIO(content), "f", 1, False))
    assert run.keys == batches * CHUNK_LINES
    assert client.now < batches * period + period + 2 * bulk.PATIENCE_SECONDS


@pytest.mark.slow
def test_an_import_waits_for_a_rate_limit_beyond_its_timeout(ctl, monkeypatch):
    monkeypatch.setattr(bulk, "PATIENCE_SECONDS", 0)
    ctl("keyspaces", "create", "limited")
    ctl("keyspaces", "set", "limited", "--rate-limit", "500")
    content = b"".join(encode_line(b"k%d" % number, b"", number % 2 * 900_000) for number in range(4_000))
    assert ctl.json("import", "-", "--keyspace", "limited", "--timeout", "5", stdin=content)["imported"] == 4_000


class QuietPipe(io.BytesIO):
    """A pipe that blocks after its last line and reports EOF only once `goes_on` is set."""

    def __init__(self, content: bytes) -> None:
        super().__init__(content)
        self.goes_on = threading.Event()

    def read1(self, size: int | None = -1, /) -> bytes:
        line = super().read1(size)
        assert line or self.goes_on.wait(10), "answers are taken only when the next line comes"
        return line


async def test_answers_are_taken_while_a_pipe_is_quiet() -> None:
    """Else what is in progress would be given up in the end, with an unknown outcome, though it is in the store."""
    pipe = QuietPipe(b"".join(encode_line(b"%d" % number, b"") for number in range(3_000)))

    class SlowClient(FailingClient):
        async def put_many(self, pairs: list[tuple[bytes, bytes]], *, return_exceptions) -> list[int | KVError]:
            await asyncio.sleep(0.01)
            results = await super().put_many(pairs, return_exceptions=return_exceptions)
            if self.taken == 3_000:
                pipe.goes_on.set()
            return results

    run = Import(SlowClient(b""), ProgressLine("importing"), from_line=1)  # type: ignore[arg-type]  # as above
    await run.run(Reader(pipe, "f", 1, False))
    assert run.keys == 3_000


@pytest.mark.slow
@pytest.mark.parametrize("named", [False, True])
def test_ctrl_c_ends_an_import_from_a_quiet_pipe(cluster: ThreadedCluster, ctl: Kvctl, named: bool) -> None:
    command = [
        sys.executable,
        "-c",
        "from kvstore.cli.main import kvctl; kvctl()",
        "--endpoints",
        endpoints_of(cluster),
    ]
    command += ["import", "/dev/stdin" if named else "-"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdin is not None
        process.stdin.write(b"".join(encode_line(b"%04d" % number, b"") for number in range(1_000)))
        process.stdin.flush()
        deadline = time.monotonic() + 20
        while not ctl.json("scan", "--limit", "1")["items"]:
            assert time.monotonic() < deadline
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 130
        assert process.stderr is not None
        said = process.stderr.read().decode()
    assert said.startswith("kvctl: INTERRUPTED: stopped by Ctrl-C; imported 1,000 keys and stopped at line 1001")
    assert len(said.splitlines()) == 1


def test_chunks_are_bounded_by_lines_and_by_bytes() -> None:
    many = b"".join(encode_line(b"%d" % number, b"") for number in range(2_500))
    assert [len(chunk.pairs) for chunk in Reader(io.BytesIO(many), "f", 1, False).chunks()] == [1_000, 1_000, 500]
    large = b"".join(encode_line(b"%d" % number, b"x" * 300_000) for number in range(5))
    chunks = list(Reader(io.BytesIO(large), "f", 1, False).chunks())
    assert [len(chunk.pairs) for chunk in chunks] == [2, 2, 1]
    assert [(chunk.first, chunk.last) for chunk in chunks] == [(1, 2), (3, 4), (5, 5)]
    assert chunks[-1].end == len(large)


def test_a_line_without_an_end_does_not_fill_the_memory() -> None:
    endless = io.BytesIO(b'{"key": "a", "value": "' + b"x" * 21_000_000)
    with pytest.raises(CommandFailed, match="longer than 19922944 bytes"):
        list(Reader(endless, "f", 1, False).chunks())


def test_failures_in_json_carry_the_line(ctl: Kvctl) -> None:
    failed = ctl("import", "-", "-o", "json", stdin=b'{"key": "a", "value": "1"}\nbad\n', exit_code=1)
    reported = msgspec.json.decode(failed.stderr)
    assert (reported["error"], reported["line"], reported["imported"], reported["next_line"]) == ("BAD_INPUT", 2, 1, 2)


class ReorderingClient:
    """Applies concurrent puts in any order, and refuses some. A put that times out may have been applied."""

    def __init__(self, rng):
        self.rng = rng
        self.stored = {}

    async def put_many(self, pairs, ttl=0, *, return_exceptions):
        return await asyncio.gather(*(self.put(key, value, ttl) for key, value in pairs))

    async def put(self, key, value, ttl):
        for _ in range(self.rng.randrange(30)):
            await asyncio.sleep(0)
        luck = self.rng.random()
        if value == b"huge":
            return TooLarge("too large")
        if luck < 0.1:
            return Overloaded("busy", retry_after_ms=1)
        if luck < 0.99:
            self.stored[key] = value, ttl
        return 1 if luck < 0.98 else Timeout("no answer")


@pytest.mark.parametrize("chunk_lines", [1, 3, 10, 1_000])
async def test_the_last_record_of_a_key_wins(chunk_lines, monkeypatch):
    monkeypatch.setattr("kvstore.cli.transfer.import_reader.CHUNK_LINES", chunk_lines)
    for seed in range(10):
        rng = random.Random(seed)
        rows = [
            (b"%d" % rng.randrange(12), b"huge" if rng.random() < 0.2 else b"%d" % line, rng.choice([0, 0, 5, 9]))
            for line in range(60)
        ]
        content = b"".join(encode_line(key, value, ttl * 1_000) for key, value, ttl in rows)
        client, line = ReorderingClient(rng), 1
        while line <= len(rows):
            run = Import(client, ProgressLine("importing"), from_line=line)
            with contextlib.suppress(CommandFailed):
                await run.run(Reader(io.BytesIO(content), "f", line, skip_bad=True))
            line = run.next_line
        assert client.stored == {key: (value, ttl) for key, value, ttl in rows if value != b"huge"}, seed


def test_a_later_record_replaces_a_ttl_or_a_lease(ctl):
    with SyncClient(ctl.endpoints.split(",")) as kv:
        lease = kv.grant_lease(600)
        kv.put("leased", "0", lease=lease)
        rows = b"key,value,ttl_ms\nkept,1,90000\nleased,1,90000\ntimed,1,\nkept,2,\nleased,2,\ntimed,2,900000\n"
        ctl("import", "-", stdin=rows)
        kv.revoke_lease(lease)
    records = [msgspec.json.decode(line) for line in ctl("export", "-").stdout.splitlines()]
    found = [(one["key"], one["value"], round(one.get("ttl_ms", 0) / 900_000)) for one in records]
    assert found == [("kept", "2", 0), ("leased", "2", 0), ("timed", "2", 1)]


def test_an_export_that_fails_at_once_fails_the_import_but_an_empty_one_does_not(ctl):
    nothing = ctl("export", "-", "--keyspace", "missing", exit_code=3).stdout_bytes
    assert "stdin:1: the export that wrote" in ctl("import", "-", stdin=nothing, exit_code=1).stderr
    assert ctl.json("import", "-", stdin=ctl("export", "-").stdout_bytes)["imported"] == 0


def test_an_export_that_fails_midway_fails_the_import(ctl, monkeypatch):
    async def two_keys(*_):
        yield Item(b"0", b"1", 1, 1, 1), 0
        yield Item(b"a", b"1", 1, 1, 1), 0
        raise Timeout("no answer")

    monkeypatch.setattr(export, "_timed_items", two_keys)
    monkeypatch.setattr(export, "WRITE_BYTES", 1)
    partial = ctl("export", "-", exit_code=1).stdout_bytes
    for flags in ((), ("--skip-bad",), ("--allow-partial",)):
        assert "stdin:2: the export that wrote" in ctl("import", "-", *flags, stdin=partial, exit_code=1).stderr
