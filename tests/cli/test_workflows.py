"""`kvctl workflows` and the blocking `Workflows`, with a real cluster and worker."""

import json
from dataclasses import dataclass

import pytest

from kvstore.client import SyncClient
from kvstore.client.network.node_clock import NodeClock
from kvstore.workflows import (
    RunFailed,
    RunPaused,
    StreamReplaced,
    Worker,
    Workflows,
    emit,
    publish,
    step,
    wait_signal,
    workflow,
)
from tests.cli.conftest import Kvctl

CONTROLS = "\x1b[2J\x9b\u202e"


@dataclass
class Item:
    name: str


def test_a_run_from_start_to_deletion(ctl: Kvctl) -> None:
    errors = [ValueError(CONTROLS)]

    @step(retries=0)
    async def pack(item: Item, note: str) -> Item:
        if errors:
            raise errors.pop()
        return Item(item.name + note)

    @workflow(retention=None)
    async def order(item: Item) -> Item:
        return await pack(item, await wait_signal(CONTROLS))

    started = ctl("workflows", "start", "order", "--id", "1", "--input", '{"name": "book"}')
    assert started.stdout == "1\n"
    assert "no worker serves 'order'" in started.stderr
    again = ("workflows", "start", "order", "--id", "1", "--input")
    assert ctl(*again, '{"name": "book"}').stdout == "1\n"
    assert "other arguments" in ctl(*again, '{"name": "pen"}', exit_code=4).stderr
    signal = ("workflows", "signal", "1", CONTROLS, "--input", '"s"', "--signal-id", "x")
    assert [ctl.json(*signal)["sent"] for _ in range(2)] == [True, False]
    with SyncClient(ctl.endpoints) as kv, Worker(kv, [order]):
        for text in (ctl("workflows", "show", "1", "--wait", exit_code=1).stdout, ctl("workflows", "list").stdout):
            assert r"ValueError: \x1b[2J\x9b\u202e" in text
            assert text.replace("\n", "").isprintable()
        assert ctl("workflows", "retry", "1").stderr == ""
        shown = ctl.json("workflows", "show", "1", "--wait")
        assert shown["result"] == {"name": "books"}
        assert [entry["kind"] for entry in shown["timeline"]] == ["signal", "step"]
        runs = Workflows(kv)
        assert runs.result(kv.transact(lambda txn: runs.start_in(txn, order, Item("book"), id="1"))) == Item("books")
    assert [ctl.json("workflows", "delete", "1")["deleted"] for _ in range(2)] == [True, False]
    assert ctl.json("workflows", "list") == {"runs": [], "cursor": None}


def test_exit_codes(ctl: Kvctl) -> None:
    run_id = ctl.json("workflows", "start", "order", "--input", "null")["id"]
    assert ctl.json("workflows", "show", run_id)["input"] == [None]
    for command in ("show x --wait", "signal x go", "cancel x", "retry x"):
        assert "does not exist" in ctl.error("workflows", *command.split(), exit_code=3)
    for command in ("start other --id", "retry", "delete"):
        assert "CONFLICT" in ctl.error("workflows", *command.split(), run_id, exit_code=4)
    assert "double quotes" in ctl("workflows", "start", "order", "--input", "book", exit_code=2).stderr
    assert "TOO_LARGE" in ctl.error("workflows", "start", "order", "--input", json.dumps("x" * 2**18), exit_code=1)
    assert [ctl.json("workflows", "cancel", run_id)["requested"] for _ in range(2)] == [True, False]


def test_stale_clients_are_refused(ctl: Kvctl) -> None:
    with SyncClient(ctl.endpoints, read_mode="stale") as kv, pytest.raises(ValueError, match="linearizable"):
        Workflows(kv)


def test_tags_and_published_values(ctl: Kvctl) -> None:
    @workflow
    async def report() -> None:
        await publish(CONTROLS, [CONTROLS])

    ctl("workflows", "start", "report", "--id", "1", "--tag", f"who={CONTROLS}", "--tag", "kind=a=b")
    ctl("workflows", "start", "report", "--id", "2", "--tag", "kind=a=b", "--delay", "1h", "--priority", "-1")
    with SyncClient(ctl.endpoints) as kv, Worker(kv, [report]):
        assert Workflows(kv).published("1", CONTROLS, timeout=30) == [CONTROLS]
    text = ctl("workflows", "show", "1").stdout
    assert r"kind=a=b, who=\x1b[2J" in text
    assert "PUBLISHED" in text
    assert text.replace("\n", "").isprintable()
    for options, found in (((), ["2", "1"]), (("--tag", f"who={CONTROLS}"), ["1"]), (("--status", "pending"), ["2"])):
        assert [run["id"] for run in ctl.json("workflows", "list", "--tag", "kind=a=b", *options)["runs"]] == found
    assert "NAME=VALUE" in ctl("workflows", "list", "--tag", "kind", exit_code=2).stderr


def test_runs_that_new_clients_start_keep_their_order(ctl: Kvctl, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new client's estimate of the store's time trails it by the delay of one response."""
    observe = NodeClock.observe
    ctl("workflows", "start", "report", "--id", "first", "--tag", "kind=ordered")
    with monkeypatch.context() as patch:
        patch.setattr(NodeClock, "observe", lambda clock, stamp_ms, now: observe(clock, stamp_ms - 400, now))
        ctl("workflows", "start", "report", "--id", "second", "--tag", "kind=ordered")
    assert [run["id"] for run in ctl.json("workflows", "list", "--tag", "kind=ordered")["runs"]] == ["second", "first"]


def test_a_signal_starts_its_run(ctl: Kvctl) -> None:
    signal = ("workflows", "signal", "by-signal", "go", "--start-input", "7")
    assert "needs --start" in ctl(*signal, exit_code=2).stderr
    assert ctl.json(*signal, "--start", "absent")["sent"]
    run = ctl.json("workflows", "show", "by-signal")
    assert (run["name"], run["input"], len(run["signals"])) == ("absent", [7], 1)


def test_a_run_is_forked(ctl: Kvctl) -> None:
    calls: list[str] = []

    @step
    def note(label: str) -> int:
        calls.append(label)
        return len(calls)

    @workflow
    async def noted() -> list[int]:
        return [await note("a"), await note("b")]

    with SyncClient(ctl.endpoints) as kv, Worker(kv, [noted]) as worker:
        assert worker.runs.result(worker.runs.start(noted, id="source")) == [1, 2]
        fork = ("workflows", "fork", "source", "--from-step")
        assert "choose a position (1, 2)" in ctl(*fork, "note", exit_code=None).stderr
        assert ctl(*fork, "2", "--id", "again", "--workflow-version", "1").stdout == "again\n"
        assert ctl.json(*fork, "2", "--id", "again") == {"id": "again", "forked_from": "source"}
        shown = ctl("workflows", "show", "again", "--wait").stdout
        assert all(part in shown for part in ("forked from  source", "[1,3]", "POSITION"))
        ctl(*fork, "1", "--id", "source", exit_code=4)
        assert worker.runs.result(worker.runs.fork("again", from_step=2), timeout=30) == [1, 4]


def test_a_fork_ends_a_paused_run(ctl: Kvctl) -> None:
    @step
    def note() -> None:
        pass

    @workflow(on_error="pause")
    async def faulty() -> None:
        await note()
        raise KeyError

    with SyncClient(ctl.endpoints) as kv, Worker(kv, [faulty]) as worker, pytest.raises(RunPaused):
        worker.runs.result(worker.runs.start(faulty, id="replaced"))
    fork = ("workflows", "fork", "replaced", "--from-step", "note", "--id", "successor")
    assert "neither keep nor undo" in ctl(*fork, exit_code=4).stderr
    assert ctl(*fork, "--force").stdout == ctl(*fork).stdout == "successor\n"
    assert ctl.json("workflows", "show", "replaced")["error"]["type"] == "Forked"


def test_a_stream_is_printed_and_read_with_a_blocking_client(ctl: Kvctl) -> None:
    text = "\x1b[2J\x9b\n"

    @step(retries=1, backoff=0.01)
    def stutter() -> None:
        emit("out", text)
        raise ValueError(text)

    @workflow
    async def speaking(fails: bool) -> None:
        await emit("out", {"n": 1})
        if fails:
            await stutter()

    with SyncClient(ctl.endpoints) as kv, Worker(kv, [speaking]) as worker:
        runs = Workflows(kv)
        assert list(runs.stream(runs.start(speaking, False, id="spoken"), "out")) == [{"n": 1}]
        with worker.runs.stream(runs.start(speaking, True, id="stuttered"), "out", after=1, type=str) as values:
            assert next(values.events()).value == text
            with pytest.raises(StreamReplaced):
                next(values)
            assert [next(values.events()).attempt for _ in range(3)] == [2, 2, None]
            with pytest.raises(RunFailed):
                next(values)
        runs.start("unserved", id="silent")
    assert ctl("workflows", "stream", "spoken", "out").stdout == '{"n":1}\n'
    failed = ctl("workflows", "stream", "stuttered", "out", "--after", "1", exit_code=1)
    assert (failed.stdout, "--after 5" in failed.stderr) == ("", True)
    assert "its beginning" in ctl("workflows", "stream", "stuttered", "out", "--after", "2", exit_code=1).stderr
    events = ctl("workflows", "stream", "stuttered", "out", "--output", "json", exit_code=1).stdout
    assert [json.loads(line)["value"] for line in events.splitlines()[:5]] == [{"n": 1}, text, None, text, None]
    assert not {"\x1b", "\x9b"} & set(events + failed.stderr)
    assert ctl.json("workflows", "stream", "spoken", "out")["position"] == 1
    assert "STREAM" in ctl("workflows", "show", "spoken").stdout
    assert "nothing new" in ctl("workflows", "stream", "silent", "out", "--timeout", "1", exit_code=1).stderr
    ctl("workflows", "stream", "missing", "out", exit_code=3)


def test_long_numbers_are_shown_with_every_digit(ctl: Kvctl) -> None:
    number = "1234567890.123456789012345678"
    ctl("workflows", "start", "paying", "--id", "exact", "--input", number)
    ctl("workflows", "signal", "exact", "amount", "--input", f'{{"of": {number}}}')
    ctl("workflows", "schedules", "create", "exact", "paying", "--cron", "@daily", "--input", number)
    for output in ("table", "json"):
        assert ctl("workflows", "show", "exact", "--output", output).stdout.count(number) == 2
        assert number in ctl("workflows", "schedules", "show", "exact", "--output", output).stdout
