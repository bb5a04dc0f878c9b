"""`kvctl rewind` from the shards' history, and its decisions."""

import asyncio
import contextlib
import itertools
import os
import signal
import tempfile
import time

import msgspec
import pytest

from kvstore.backups.rewind.plan import RewindPlan, Selection, State, Write, Writes, decide
from kvstore.backups.rewind.run import Rewind
from kvstore.base.errors import Compacted, Overloaded, Timeout, Unavailable
from kvstore.cli.durations import parse_time
from kvstore.client import Client
from kvstore.recipes import Election, Lock, Queue
from kvstore.testing.polling import eventually
from tests.cli import rewinds
from tests.cli.conftest import Kvctl, endpoints_of
from tests.cli.rewinds import contents, moment
from tests.cli.terminal import CTRL_C, Terminal

keyspace = rewinds.keyspace


def before_writing(monkeypatch, action):
    run = Rewind.run

    async def later(self, *arguments):
        monkeypatch.setattr(Rewind, "run", run)
        await asyncio.to_thread(action)
        await run(self, *arguments)

    monkeypatch.setattr(Rewind, "run", later)


def state(value=b"v", key=b"k", **fields):
    return State(key, value, **fields)


@pytest.mark.parametrize(
    ("then", "now", "selection", "outcome"),
    [
        (state(), None, {}, "revive"),
        (state(), state(b"w"), {}, "overwrite"),
        (None, state(), {}, "delete"),
        (state(), state(revision=9), {}, "unchanged"),
        (state(), state(b"w"), {"deleted_only": True}, "kept"),
        (None, state(), {"deleted_only": True}, "kept"),
        (state(expires=1_001), None, {}, "revive"),
        (state(expires=1_000), None, {}, "expired"),
        (state(expires=900), state(expires=5_000), {}, "expired"),
        (state(expires=5_000), state(expires=5_001), {}, "unchanged"),
        (state(expires=5_000), state(), {}, "overwrite"),
        (state(), state(expires=1_001), {}, "overwrite"),
        (state(lease=7), None, {}, "leased"),
        (state(), state(lease=7), {}, "leased"),
        (None, state(lease=7), {}, "leased"),
        (None, state(lease=7), {"include_leased": True}, "delete"),
        (state(lease=7), state(lease=7), {}, "unchanged"),
        (state(key=b"workflows/1"), None, {"include_leased": True}, "workflows"),
        (state(key=b"workflows/1"), None, {"include_workflows": True}, "revive"),
        (state(key=b"workflows/1", lease=7), None, {"include_workflows": True}, "leased"),
        (state(key=b"q/{queue-0a}/body/1"), None, {"deleted_only": True}, "queues"),
        (None, state(key=b"q/{queue}/partitions"), {"include_workflows": True}, "queues"),
        (state(key=b"q/{queue-0a}/body/1"), None, {"include_queues": True}, "revive"),
        (state(key=b"q/{queue-length}/1"), None, {}, "revive"),
        (None, state(key=b"l/{lock}/1", lease=7), {"include_leased": True}, "locks"),
        (state(key=b"door/{lock}/1"), None, {}, "revive"),
    ],
)
def test_decisions(then, now, selection, outcome):
    assert decide(then, now, Selection(**selection), 1_000) == outcome


def test_the_stored_plan_is_nameless_and_unreadable(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    rows = [Write(b"secret-key-%d" % number, b"secret-value", number) for number in range(2_500)]
    kept = Writes()
    with contextlib.closing(kept.file):
        for row in rows:
            kept.add(row)
        stored = os.pread(kept.file._file.fileno(), 1 << 20, 0)
        assert len(stored) > 2_000 * 25 and b"secret" not in stored
        assert list(tmp_path.iterdir()) == []
        assert [row for block in kept.blocks() for row in block] == rows


@pytest.mark.parametrize("options", [(), ("--kind", "etcd")], ids=["standard", "etcd"])
def test_rewind_revives_overwrites_and_deletes_with_ordinary_writes(keyspace, options):
    space = keyspace(*options)
    kv = space.kv
    before = {b"a/gone": b"1", b"a/changed": b"2", b"a/same": b"3", b"a/empty": b"", b"a/\xff\x1b[2J": b"\x00\xfe"}
    kv.put_many(before | {b"b/outside": b"old"})
    same = kv.get_record("a/same")
    to = moment()
    for key in (b"a/gone", b"a/empty", b"a/\xff\x1b[2J"):
        kv.delete(key)
    kv.put_many({"a/changed": "bad", "a/new": "bad"})
    revision = kv.put("b/outside", "new")
    damaged = contents(kv)

    preview = space.rewind(to, "--dry-run").stdout
    assert f"to {to}" in preview and "source: the shards' history" in preview
    assert "revive 3 keys\n    a/empty\n    a/gone\n    a/\\xff\\x1b[2J\noverwrite 1 key\n    a/changed\n" in preview
    assert "delete 1 key\n    a/new\nunchanged: 1 key" in preview
    assert "--yes" in space.rewind(to, exit_code=2).stderr
    assert contents(kv) == damaged

    with kv.watch(prefix="a/") as watch:
        done = space.json(to, "--yes")
        events = list(itertools.islice(watch, 5))
    assert (done["to"], done["revived"], done["overwritten"], done["deleted"]) == (to, 3, 1, 1)
    assert contents(kv) == before | {b"b/outside": b"new"}
    assert {event.key for event in events} == {*before, b"a/new"} - {b"a/same"}
    assert kv.get_record("a/gone").mod_revision > revision and kv.get_record("a/same") == same
    assert "nothing to rewind" in space.rewind(to, "--yes").stdout


def test_deleted_only_touches_no_existing_key(keyspace):
    space = keyspace()
    space.kv.put_many({"a/1": "old", "a/2": "old"})
    to = moment()
    space.kv.delete_range(prefix="a/")
    space.kv.put_many({"a/2": "new", "a/3": "new"})
    assert space.json(to, "--deleted-only", "--yes")["preview"]["kept"] == 2
    assert contents(space.kv) == {b"a/1": b"old", b"a/2": b"new", b"a/3": b"new"}


def test_keys_that_change_after_the_preview_are_reported_and_skipped(keyspace, monkeypatch):
    space = keyspace()
    kv = space.kv
    kv.put_many({f"a/{name}": "old" for name in ("revive", "revive2", "overwrite", "overwrite2", "same")})
    to = moment()
    kv.delete_range(prefix="a/revive")
    kv.put_many({f"a/{name}": "bad" for name in ("overwrite", "overwrite2", "delete", "delete2", "delete3")})
    theirs = {b"a/%b" % name: b"bad" for name in (b"revive", b"overwrite", b"delete", b"same", b"unseen")}
    before_writing(monkeypatch, lambda: (kv.put_many(theirs), kv.delete("a/delete3")))
    done = msgspec.json.decode(space.rewind(to, "--yes", "-o", "json", exit_code=4).stdout)
    assert sorted(one["key"] for one in done["skipped"]) == ["a/delete", "a/overwrite", "a/revive"]
    assert [done[name] for name in ("revived", "overwritten", "deleted", "gone", "changed")] == [1, 1, 1, 1, 3]
    assert contents(kv) == theirs | {b"a/revive2": b"old", b"a/overwrite2": b"old"}


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--kind", "etcd")], ids=["standard", "etcd"])
def test_ttls_come_back_and_keep_running(keyspace, options):
    space = keyspace(*options)
    kv = space.kv
    kv.put("a/long", "1", ttl=3_600)
    kv.put("a/permanent", "1")
    kv.put("a/expires", "1", ttl=2)
    kv.put("a/would-expire", "1", ttl=2)
    to = moment()
    kv.delete_range(prefix="a/would")
    kv.put("a/long", "1")
    kv.put("a/permanent", "1", ttl=600)
    time.sleep(3)
    done = space.json(to, "--yes")
    assert (done["preview"]["expired"], done["overwritten"]) == (2, 2)
    assert set(contents(kv)) == {b"a/long", b"a/permanent"}
    assert 3_000 < kv.ttl("a/long") < 3_598 and kv.ttl("a/permanent") is None
    assert space.json(to, "--dry-run")["preview"]["unchanged"] == 2


@pytest.mark.parametrize("options", [(), ("--kind", "etcd")], ids=["standard", "etcd"])
def test_leased_keys_and_workflows_need_their_flags(keyspace, options):
    space = keyspace(*options)
    kv = space.kv
    alive, ended = kv.grant_lease(600), kv.grant_lease(600)
    kv.put("alive", "1", lease=alive)
    kv.put("ended", "1", lease=ended)
    kv.put("workflows/00/run", "1")
    to = moment()
    kv.delete_range(all=True)
    kv.revoke_lease(ended)
    kv.put("lock", "1", lease=alive)
    everything = ("rewind", "--keyspace", space.name, "--all", "--to", to, "--yes")
    preview = space.ctl.json(*everything)["preview"]
    assert (preview["leased"], preview["workflows"], set(contents(kv))) == (3, 1, {b"lock"})
    assert space.ctl.json(*everything, "--include-leased", "--include-workflows")["preview"]["expired"] == 1
    assert set(contents(kv)) == {b"alive", b"workflows/00/run"}
    assert kv.lease_info(alive, keys=True).keys == [b"alive"]


def test_acknowledged_messages_return_only_with_include_queues(keyspace):
    space = keyspace()
    kv, queue = space.kv, Queue(space.kv, "a/refunds", partitions=2)
    kv.put("a/order", "1")
    first = queue.enqueue("first")
    to = moment()
    kv.delete("a/order")
    queue.ack(queue.claim(timeout=30))
    queue.enqueue("second", dedup_id="second")
    output = space.rewind(to, "--yes").stdout
    assert "skip 5 keys of queues; --include-queues selects them\n    a/refunds/{queue-0" in output
    assert (kv.get("a/order"), queue.claim(timeout=30).value, queue.claim(timeout=0)) == (b"1", b"second", None)

    assert space.json(to, "--yes", "--include-queues")["preview"]["queues"] == 0
    again, counts = queue.claim(timeout=30), queue.counts()
    assert (again.id, again.attempt, counts.ready, counts.claimed) == (first, 1, 0, 1)


@pytest.mark.parametrize("recipe", [Lock, Election])
def test_a_lock_keeps_its_holder_even_with_include_leased(keyspace, recipe):
    space = keyspace()
    with space.kv.lease(600) as lease:
        with recipe(space.kv, "a/job", lease=lease):
            to = moment()
        with recipe(space.kv, "a/job", ttl=600) as holder:
            assert space.json(to, "--yes", "--include-leased")["preview"]["locks"] == 2
            assert list(contents(space.kv)) == [holder.key]


@pytest.mark.slow
def test_many_keys_long_keys_and_large_values_across_shards(keyspace, monkeypatch):
    space = keyspace("--long-keys")
    kv = space.kv
    before = {b"a/%05d" % number: b"%d" % number for number in range(3_500)}
    before |= {b"a/large%d" % number: os.urandom(1 << 20) for number in range(6)} | {b"a/" + b"k" * 4_094: b"long"}
    kv.put_many(before)
    to = moment()
    space.ctl("shards", "split", "--keyspace", space.name, "--at", "a/02000")
    kv.delete_range(prefix="a/")
    # The preview holds all that the writes need.
    before_writing(monkeypatch, lambda: space.ctl("keyspaces", "set", space.name, "--history", "0"))
    assert space.json(to, "--yes")["revived"] == len(before)
    assert contents(kv) == before


@pytest.mark.parametrize("options", [(), ("--kind", "etcd")], ids=["standard", "etcd"])
def test_history_outlasts_its_limit_until_the_preview_ends(keyspace, monkeypatch, options):
    space = keyspace(*options)
    space.kv.put_many({"a/1": "1", "a/2": "2"})
    if not options:
        space.ctl("shards", "split", "--keyspace", space.name, "--at", "a/2")
    to = moment()
    space.kv.delete_range(prefix="a/")
    compare = RewindPlan.compare

    def outgrow_the_limit():
        for key in ("0", "z") * 6:  # in both shards
            space.kv.put(key, bytes(200_000))

    async def late(*arguments):
        await asyncio.to_thread(outgrow_the_limit)
        await compare(*arguments)

    def has_expired():
        space.kv.put("0", "")
        with contextlib.suppress(Compacted):
            list(space.kv.scan_at(parse_time(to), prefix="a/"))
            return False
        return True

    space.ctl("keyspaces", "set", space.name, "--history-size", "1MiB")
    monkeypatch.setattr(RewindPlan, "compare", late)
    assert space.json(to, "--yes")["revived"] == 2
    eventually(has_expired)


def test_it_warns_if_it_cannot_keep_the_history(keyspace, monkeypatch):
    space = keyspace()
    space.kv.put("a/1", "1")
    to = moment()
    space.kv.delete("a/1")

    def refuse(*_, **__):
        raise Unavailable("no pin is free")

    monkeypatch.setattr(Client, "keep_history", refuse)
    assert "may expire during the preview: no pin is free" in space.rewind(to, "--yes").stderr
    assert space.kv.get("a/1") == b"1"


def test_a_time_that_may_divide_a_transaction_is_refused(keyspace):
    space = keyspace()
    space.kv.put_many({"a/1": "100", "a/2": "100"})
    space.ctl("shards", "split", "--keyspace", space.name, "--at", "a/2")
    to = moment()
    space.kv.batch().put("a/1", "0").put("a/2", "200").commit()
    refusal = space.rewind(to, "--yes", exit_code=1).stderr
    assert "--from" in refusal and "--no-consistent" in refusal
    assert contents(space.kv) == {b"a/1": b"0", b"a/2": b"200"}
    for command in ("scan", "ls"):
        read = command, "--keyspace", space.name, "--at", to
        assert "only some shards" in space.ctl(*read, exit_code=1).stderr
        assert "a/" in space.ctl(*read, "--no-consistent").stdout
    assert space.json(to, "--yes", "--no-consistent")["overwritten"] == 2


def test_a_transaction_during_the_preview_is_not_undone_in_part(keyspace, monkeypatch):
    space = keyspace()
    space.kv.put_many({"a/1": "100", "a/2": "100"})
    space.ctl("shards", "split", "--keyspace", space.name, "--at", "a/2")
    to, add = moment(), RewindPlan._add

    async def beside_a_transfer(plan, then, now):
        if then.key == b"a/1":
            await asyncio.to_thread(space.kv.batch().put("a/1", "0").put("a/2", "200").commit)
        await add(plan, then, now)

    monkeypatch.setattr(RewindPlan, "_add", beside_a_transfer)
    space.rewind(to, "--yes")
    assert contents(space.kv) == {b"a/1": b"0", b"a/2": b"200"}


def test_it_undoes_changes_of_ttls_alone(keyspace):
    space = keyspace()
    kv = space.kv
    kv.put_many({"a/expired": "1", "a/doomed": "2"})
    kv.put("a/session", "3", ttl=3_600)
    to = moment()
    with kv.watch(prefix="a/") as watch:
        kv.set_ttl("a/doomed", 3_600)
        kv.set_ttl("a/session", None)
        kv.set_ttl("a/expired", 0.01)
        assert next(iter(watch)).key == b"a/expired"  # its deletion; a TTL change is still no event
    assert [bool(item.ttl) for item in kv.scan_at(parse_time(to))] == [False, False, True]
    done = space.json(to, "--yes")
    assert (done["revived"], done["overwritten"]) == (1, 2)
    assert [bool(kv.ttl(key)) for key in contents(kv)] == [False, False, True]


def test_a_rerun_finishes_after_an_unknown_outcome(keyspace, monkeypatch):
    space = keyspace()
    kv = space.kv
    kv.put_many({"a/1": "1", "a/2": "2", "a/3": "3"})
    to = moment()
    kv.delete_range(prefix="a/")
    kv.put("a/0", "bad")
    cas, refusals = Client.cas, [Overloaded(retry_after_ms=1)]

    async def unreliable(self, key, *arguments, **options):
        if key == b"a/1" and refusals:
            raise refusals.pop()
        if key == b"a/2":
            await cas(self, key, *arguments, **options)
        if key in (b"a/2", b"a/3"):
            raise Timeout()
        return await cas(self, key, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Client, "cas", unreliable)
        error = space.rewind(to, "--yes", exit_code=5).stderr
    assert "confirmed 1 of 4 changes" in error and f"repeat the command with --to {to}" in error
    assert set(contents(kv)) == {b"a/0", b"a/1", b"a/2"}  # deletes come last
    assert space.json(to, "--yes")["revived"] == 1
    assert contents(kv) == {b"a/1": b"1", b"a/2": b"2", b"a/3": b"3"}


@pytest.mark.slow
def test_a_rate_limit_only_slows_it(keyspace):
    space = keyspace()
    space.kv.put_many({f"a/{number}": "1" for number in range(400)})
    to = moment()
    space.kv.delete_range(prefix="a/")
    space.ctl("keyspaces", "set", space.name, "--rate-limit", "100")
    assert space.json(to, "--yes")["revived"] == 400


@pytest.mark.slow
def test_a_full_quota_stops_it_until_it_is_raised(keyspace):
    space = keyspace()
    space.kv.put_many({"a/1": "1", "filler": "x" * 10_000})
    to = moment()
    space.kv.delete("a/1")
    space.ctl("keyspaces", "set", space.name, "--quota", "1KiB")
    eventually(lambda: space.ctl("put", "--keyspace", space.name, "probe", "1", exit_code=None).exit_code == 1)
    error = space.rewind(to, "--yes", exit_code=1).stderr
    assert "may exceed the keyspace's quota" in error and "Raise the quota" in error
    space.ctl("keyspaces", "set", space.name, "--quota", "0")
    eventually(lambda: space.rewind(to, "--yes", exit_code=None).exit_code == 0)
    assert space.kv.get("a/1") == b"1"


def test_a_time_that_history_does_not_cover_changes_nothing(keyspace):
    before_creation = moment()
    space = keyspace()
    space.kv.put("a/1", "1")
    assert "--from" in space.rewind(before_creation, "--yes", exit_code=1).stderr
    space.rewind("2999-01-01T00:00:00Z", "--yes", exit_code=1)
    assert contents(space.kv) == {b"a/1": b"1"}
    space.ctl("keyspaces", "delete", space.name, "--yes")
    assert "kvctl restore" in space.rewind(before_creation, "--yes", exit_code=3).stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ("--to", "1m ago"),
        ("--to", "1m ago", "--prefix", ""),
        ("--to", "1m ago", "--prefix", "a", "--all"),
        ("--to", "1m ago", "--start", "a", "--end", "a"),
        ("--to", "2026-03-01T14:05:00", "--prefix", "a"),
        ("--prefix", "a"),
        ("--to", "1m ago", "--prefix", "a", "--history", "1"),
    ],
)
def test_usage_errors(cluster, arguments):
    Kvctl(endpoints_of(cluster))("rewind", "--yes", *arguments, exit_code=2)


@pytest.mark.slow
def test_a_terminal_is_asked_after_the_preview(keyspace, cluster):
    space = keyspace()
    space.kv.put("a/1", "1")
    to = moment()
    space.kv.delete("a/1")
    for keys, exit_code, value in ((b"\n", 1, None), (CTRL_C, 130, None), (b"y\n", 0, b"1")):
        with Terminal(endpoints_of(cluster), *space.arguments(to)) as terminal:
            terminal.until(lambda text: "Write 1 change? [y/N]" in text)
            assert "revive 1 key" in terminal.text
            terminal.press(keys)
            assert terminal.end() == exit_code, terminal.text
        assert space.kv.get("a/1") == value


def test_a_keyspace_that_is_recreated_after_the_preview_is_not_written(keyspace, monkeypatch):
    space = keyspace()
    space.kv.put("a/1", "1")
    to = moment()
    space.kv.delete("a/1")

    def recreate():
        space.ctl("keyspaces", "delete", space.name, "--yes")
        space.ctl("keyspaces", "create", space.name)

    before_writing(monkeypatch, recreate)
    assert space.rewind(to, "--yes", exit_code=None).exit_code in (1, 5)
    assert space.ctl("count", "--keyspace", space.name).stdout == "0\n"


def test_an_interruption_prints_the_absolute_time(keyspace, monkeypatch):
    space = keyspace()
    space.kv.put("a/1", "1")
    to = moment()
    space.kv.delete("a/1")

    async def interrupted(*_arguments, **_options):
        signal.raise_signal(signal.SIGINT)
        await asyncio.Event().wait()

    monkeypatch.setattr(Client, "cas", interrupted)
    error = msgspec.json.decode(space.rewind(to, "--yes", "-o", "json", exit_code=130).stderr.splitlines()[-1])
    assert (error["to"], error["unknown_outcome"]) == (to, True)
