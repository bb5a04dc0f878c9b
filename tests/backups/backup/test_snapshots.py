"""Snapshots, and the backups and exports that use them, on a running node."""

import asyncio
import json
from contextlib import ExitStack
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from kvstore.backups.backup import fetch
from kvstore.backups.cluster.backup_scope import BackupScope
from kvstore.base.errors import DiskFull, Invalid, Overloaded, Timeout, Unavailable
from kvstore.client import snapshot as client_snapshot
from kvstore.operations.two_phase import Prepare, Resolve
from kvstore.remote.failure import CommandFailed
from kvstore.server.multiraft.backup import piece_source
from kvstore.server.replica.environment import Environment
from kvstore.server.service import shard_range
from kvstore.server.service.shards import Shards
from kvstore.server.state import pins
from tests.backups.backup import accounts
from tests.backups.backup.accounts import ACCOUNTS

cluster = accounts.cluster
bank = accounts.bank
after_first_piece = accounts.after_first_piece


def total(reader):
    return sum(int(item.value) for item in reader.scan())


def test_a_view_ignores_later_writes(bank):
    kv = bank.kv
    kv.put("e", "100")  # the shards' revisions differ
    before = list(kv.scan(start="b", end="i"))
    with kv.snapshot(start="b", end="i") as view:
        kv.delete_range("c", "h")
        kv.put("dd", "new")
        assert (view.get("c"), view.get("dd"), view.count(), view.count(prefix="d")) == (b"100", None, 7, 1)
        assert list(view.scan(page_keys=2)) == before
        assert list(view.scan(reverse=True, page_keys=2, limit=6)) == before[:0:-1]
        with kv.watch(start="b", end="i", resume=view.resume_token) as events:
            assert next(iter(events)).type == "delete"
        with pytest.raises(Invalid, match="outside"):
            view.get("a")
        with pytest.raises(Invalid, match="beyond"):
            view.count(end="z")
    with pytest.raises(RuntimeError, match="not open"):
        view.get("c")


@pytest.mark.slow
def test_a_backup_during_transfers_splits_and_merges_restores_to_the_same_total(bank, after_first_piece, monkeypatch):
    async def reshard(run):
        bank.transfer("a", "i")
        bank.transfer("b", "h")
        await run._cluster._rest.change("POST", f"/v1/shards/{bank.shard_of('d')}/merge", {})
        await run._cluster._rest.change("POST", f"/v1/shards/{bank.shard_of('e')}/split", {"at": "e"})

    monkeypatch.setattr(piece_source, "OVERLAY_BYTES_MAX", 300)  # pieces end early
    after_first_piece.append(reshard)
    with bank.busy():
        for _ in range(10):
            with bank.kv.snapshot() as view:
                assert total(view) == 900
        exported = bank.ctl("export", "-", "--keyspace", bank.name).stdout
        assert bank.back_up()["per_shard"] == []
    assert sum(int(json.loads(line)["value"]) for line in exported.splitlines()) == 900
    with bank.restored() as copy:
        assert total(copy) == 900


def test_a_resumed_backup_keeps_its_moment_with_ttls_and_leases(bank, after_first_piece):
    kv, lease = bank.kv, bank.kv.grant_lease(600)
    kv.put("t", "1", ttl=600)
    for key in "auv":
        kv.put(key, "1", lease=lease)
    rows = map(json.loads, bank.ctl("export", "-", "--keyspace", bank.name).stdout.splitlines())
    assert [row["key"] for row in rows if row.get("ttl_ms", 0) > 300_000] == list("atuv")

    async def interrupt(run):
        raise CommandFailed("INTERRUPTED", "stopped")

    after_first_piece.append(interrupt)
    assert "stopped" in bank.ctl("backup", "b", "--only", bank.name, exit_code=None).stderr
    kv.put_many({"t": "2", "u": "2"})
    kv.put("i", "2", ttl=1)
    bank.ctl("keyspaces", "set", bank.name, "--suspend")
    summary = bank.back_up("--resume")
    assert (summary["kept"], summary["per_shard"], summary["leases"]) == (1, [], 1)
    with bank.restored() as copy:
        assert (copy.get_many(list("itu")), copy.ttl("i")) == ([b"100", b"1", b"1"], None)
        assert 300 < copy.ttl("t") <= 600
        copy.revoke_lease(lease)
        assert copy.get_many(list("atuv")) == [None, b"1", None, None]


@pytest.mark.parametrize("keeps_pieces", [False, True], ids=["directory", "as in a bucket"])
@pytest.mark.parametrize("interruptions", [1, 2])
def test_a_backup_without_resume_has_every_earlier_write(
    bank, after_first_piece, monkeypatch, keeps_pieces, interruptions
):
    async def interrupt(*_):
        raise CommandFailed("INTERRUPTED", "stopped")

    if keeps_pieces:
        monkeypatch.setattr("kvstore.backups.backup.directory.BackupDirectory.discard", lambda *_: None)
    after_first_piece.append(interrupt)
    bank.ctl("backup", "b", "--only", bank.name, exit_code=1)
    bank.kv.put_many(dict.fromkeys(ACCOUNTS, "7"))
    if interruptions == 2:  # before it has a snapshot of its own
        with monkeypatch.context() as patch:
            patch.setattr("kvstore.backups.backup.run.BackupRun.run", interrupt)
            assert "replacing the backup" in bank.ctl("backup", "b", "--only", bank.name, exit_code=1).stderr
    summary = bank.back_up(*["--resume"] * (interruptions - 1))
    assert (summary["kept"], len(list(Path("b").iterdir()))) == (0, 1 + summary["pieces"])
    with bank.restored() as copy:
        assert total(copy) == 7 * len(ACCOUNTS)


def test_a_keyspace_that_is_deleted_during_a_backup_is_left_out(bank, after_first_piece, monkeypatch):
    rows = BackupScope._rows

    async def without_those_of_other_tests(scope):
        found = [row for row in await rows(scope) if row["name"] in (bank.name, "default")]
        return sorted(found, key=lambda row: row["name"] != bank.name)

    async def delete(run):
        await run._cluster._rest.change("DELETE", f"/v1/keyspaces/{bank.name}")

    monkeypatch.setattr(BackupScope, "_rows", without_those_of_other_tests)
    after_first_piece.append(delete)
    result = bank.ctl("backup", "b", "-o", "json")
    assert [one["name"] for one in json.loads(result.stdout)["keyspaces"]] == ["default"]
    assert f"keyspace {bank.name} was deleted during the backup" in result.stderr
    assert len(list(Path("b").iterdir())) == 1 + bank.ctl.json("backup", "verify", "b")["pieces"]


@pytest.mark.parametrize("loss", ["during the run", "between runs", "of its token"])
def test_a_backup_that_loses_its_snapshot_reads_the_keyspace_again(bank, after_first_piece, loss):
    async def lose(run):
        await run._snapshots.pins()[0].release(run._snapshots._tokens[next(iter(run.pieces))].encode())
        bank.transfer("a", "i")
        if loss != "during the run":
            raise CommandFailed("INTERRUPTED", "stopped")

    after_first_piece.append(lose)
    if loss != "during the run":
        bank.ctl("backup", "b", "--only", bank.name, exit_code=1)
    if loss == "of its token":
        Path("b/snapshots.json").unlink()
    summary = bank.back_up("--resume")
    assert (summary["per_shard"], summary["kept"], len(list(Path("b").iterdir()))) == ([], 0, 1 + summary["pieces"])
    with bank.restored() as copy:
        assert copy.get_many(["a", "i"]) == [b"99", b"101"]


def test_the_busiest_shard_is_read_first(bank, after_first_piece, monkeypatch):
    """Shards are ranked by all their changes at first, and after a lost snapshot by the changes since then."""
    starts, copy = [], fetch.Fetcher._copy

    async def recorded(fetcher, request, *rest):
        starts.append(request.start)
        return await copy(fetcher, request, *rest)

    async def lose(run):
        await run._snapshots.pins()[0].release(run._snapshots._tokens[next(iter(run.pieces))].encode())
        bank.kv.put("e", "100")
        bank.kv.put("e", "100")
        bank.kv.put("a", "100")

    for _ in range(10):
        bank.kv.put("i", "100")
    monkeypatch.setattr(fetch.Fetcher, "_copy", recorded)
    after_first_piece.append(lose)
    assert bank.back_up()["per_shard"] == []
    assert (starts[0], starts[-3:]) == (b"g", [b"d", b"", b"g"])


def test_a_backup_that_keeps_losing_its_snapshot_finishes_and_fails(bank, after_first_piece, monkeypatch):
    monkeypatch.setattr("kvstore.backups.backup.run.RESTARTS", 0)

    async def lose(run):
        await run._snapshots.pins()[0].release(run._snapshots._tokens[next(iter(run.pieces))].encode())
        bank.transfer("a", "i")

    after_first_piece.append(lose)
    assert "without a snapshot: COMPACTED" in bank.ctl("backup", "b", "--only", bank.name, exit_code=1).stderr
    verified = bank.ctl("backup", "verify", "b", "-o", "json", exit_code=1)
    restored = bank.ctl("restore", "b", "--as", "torn", "-o", "json", exit_code=1)
    for result in (verified, restored):
        error = json.loads(result.stderr.splitlines()[-1])
        assert (error["error"], error["per_shard"]) == ("INCOMPLETE", [bank.name])
    assert (json.loads(verified.stdout)["sound"], json.loads(verified.stdout)["problems"]) == (False, [])
    assert bank.ctl.json("count", "--keyspace", "torn") == {"count": len(ACCOUNTS)}


@pytest.mark.parametrize("fault", ["refused", "lost"])
def test_an_export_without_its_snapshot_fails(bank, monkeypatch, fault):
    read = client_snapshot.Pages.read

    async def losing(pages):
        page, view = await read(pages), pages._token.__self__
        await client_snapshot._send(view._submitter, view._renewal(0), 30)
        bank.kv.put("e", "new")
        return page

    async def refusing(*_):
        raise DiskFull

    if fault == "lost":
        monkeypatch.setattr(client_snapshot.Pages, "read", losing)
    else:
        monkeypatch.setattr(client_snapshot, "_send", refusing)
    result = bank.ctl("export", "-", "--keyspace", bank.name, exit_code=1)
    assert {"lost": "COMPACTED", "refused": "DISK_FULL"}[fault] in result.stderr
    assert ("export_count" in result.stdout, "error" in json.loads(result.stdout.splitlines()[-1])) == (False, True)


def test_a_lock_that_was_not_held_throughout_is_taken_again(bank, monkeypatch):
    write, attempts, broken = Shards.write, set(), asyncio.Event()

    async def breaking(shards, keyspace, operation, **options):
        locks = isinstance(operation, Prepare) and operation.txn is None
        if locks and operation.key:
            await broken.wait()
        result = await write(shards, keyspace, operation, **options)
        if locks:
            attempts.add(operation.attempt.id)
            if not broken.is_set():
                await write(shards, keyspace, Resolve(0, b"", b"d", operation.attempt, None))
                await asyncio.to_thread(bank.transfer, "a", "i")
                broken.set()
        return result

    monkeypatch.setattr(Shards, "write", breaking)
    monkeypatch.setattr(shard_range, "LOCK_SECONDS", 30)
    with bank.kv.snapshot() as view:
        assert (total(view), view.get("a")) == (900, b"99")
    assert len(attempts) > 1


def test_no_lock_is_taken_for_one_shard_or_while_a_shard_is_unavailable(bank, monkeypatch):
    write, sent = Shards.write, []

    async def failing(shards, keyspace, operation, **options):
        sent.append(type(operation))
        if operation.key == b"g":
            raise Unavailable("no leader is known")
        return await write(shards, keyspace, operation, **options)

    monkeypatch.setattr(Shards, "write", failing)
    with bank.kv.snapshot(end="d") as view:
        assert total(view) == 300
    with pytest.raises((Unavailable, Timeout)), bank.kv.snapshot(timeout=0.2):
        pass
    assert Prepare not in sent


def test_a_full_disk_still_allows_a_consistent_backup(bank, after_first_piece, monkeypatch):
    async def delete(run):
        bank.kv.delete("i")

    after_first_piece.append(delete)
    monkeypatch.setattr(Environment, "disk_full", property(lambda _: True, lambda *_: None), raising=False)
    with pytest.raises(DiskFull):
        bank.kv.put("a", "1", timeout=4)
    summary = bank.back_up()
    assert (summary["records"], summary["per_shard"]) == (len(ACCOUNTS), [])


def test_a_backup_holds_only_pins_that_yield_to_writes(bank, monkeypatch):
    held, changed = [], pins.changed

    def recording(*arguments, **named):
        result = changed(*arguments, **named)
        held.extend(result if isinstance(result, tuple) else ())
        return result

    monkeypatch.setattr(pins, "changed", recording)
    assert bank.back_up()["per_shard"] == []
    assert {pin.yields for pin in held} == {True}


def test_a_flood_of_snapshots_stops_neither_another_client_nor_a_backup(bank, monkeypatch):
    monkeypatch.setattr(pins, "PINS_MAX", pins.CUTS_RESERVED + 16)
    with ExitStack() as stack:
        for _ in range(12):
            stack.enter_context(bank.kv.snapshot())
        with pytest.raises(Overloaded, match="its share") as refused:
            stack.enter_context(bank.kv.snapshot(timeout=0.9))
        assert (refused.value.reason, refused.value.definite) == ("share_exceeded", True)
        with bank.cluster.sync_client(keyspace=bank.name) as other, other.snapshot() as view:
            assert view.count() == len(ACCOUNTS)
        take = Request(f"http://{bank.cluster.endpoints[0].removeprefix('http://')}/v1/snapshots/{bank.name}", b"")
        for _ in range(3):  # each on a new connection, until the address has used its share
            urlopen(take).close()
        with pytest.raises(HTTPError) as error:
            urlopen(take)
        with error.value as response:
            assert (response.status, response.headers["Retry-After"]) == (429, "1")
        assert bank.back_up()["per_shard"] == []
