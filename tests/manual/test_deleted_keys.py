"""The runbook "Keys were deleted" works as printed, on a cluster with TLS and tokens."""

import pty
import subprocess
import time

import pytest

from kvstore.backups.archive.catalog import Archive, NotRestorable
from kvstore.backups.backup.location import open_store
from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.testing import ThreadedCluster
from kvstore.testing.polling import eventually
from tests.manual.pages import BLOCK, PAGES
from tests.manual.steps import surroundings

TOKEN = "root-token-for-tests"


def has_cut_after(folder, seconds):
    try:
        return Archive(open_store(str(folder))).resolve("default")[-1].time_ms > seconds * 1_000
    except NotRestorable:
        return False


@pytest.mark.slow
def test_a_deleted_prefix_comes_back_from_each_source(tmp_path):
    runbook = PAGES["runbooks/deleted-keys.md"].replace("/backups/", "")
    keep, find, from_history, from_archive, from_backup = (code for _, _, code in BLOCK.findall(runbook))
    ca = make_ca()
    node = make_node(ca, "node", ["127.0.0.1"])
    files = {"tls_ca": ca.cert, "tls_cert": node.cert, "tls_key": node.key}
    for name, data in (files | {"root": TOKEN.encode()}).items():
        (tmp_path / name).write_bytes(data)
    environment = surroundings(tmp_path) | {"KVCTL_CA_FILE": "tls_ca", "KVCTL_TOKEN_FILE": "root"}

    def shell(script, *, token="root", exit_code=0):
        """Someone at the terminal answers yes."""
        keyboard, terminal = pty.openpty()
        with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
            keys.write(b"y\n")
            options = {"cwd": tmp_path, "env": environment | {"KVCTL_TOKEN_FILE": token}, "stdin": stdin}
            ended = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, **options)
        assert ended.returncode == exit_code, ended.stderr
        return ended.stdout + ended.stderr if exit_code else ended.stdout

    with ThreadedCluster(root_tokens=(TOKEN,), **{name: tmp_path / name for name in files}) as cluster:
        environment["KVCTL_ENDPOINTS"] = cluster.address("n1")
        kv = cluster.sync_client()

        def orders():
            assert kv.get("user/1") == b"new" and kv.ttl("order/held") > 0
            return {item.key.decode().removeprefix("order/") for item in kv.scan(prefix="order/")}

        shell("kvctl tokens create orders --grant default:write:order/ > orders")
        kv.put_many({"order/backed-up": "1", "user/1": "old"})
        kv.put("order/held", "1", ttl=3_600)
        shell("kvctl backup monday")
        kv.put_many({"order/archived": "1", "user/1": "new"})
        written = time.time()
        command = ["sh", "-c", "exec kvctl archive follow archive --interval 60"]
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as follower:
            try:
                eventually(lambda: has_cut_after(tmp_path / "archive", written))
            finally:
                follower.terminate()
        kv.put("order/late", "1")
        kv.put("order/lock", "1", lease=kv.grant_lease(600))  # not the tenant's own lease
        shell("kvctl delete-range --prefix order/ --yes")
        kv.put("order/lock2", "1", lease=(lease := kv.grant_lease(600)))

        shell(keep)
        deletes = [line for line in shell(find, token="orders").splitlines() if " delete " in line]
        environment["WHEN"] = deletes[-1].split()[0]
        assert "4 revived" in shell(from_history, token="orders")
        kv.revoke_lease(lease)
        assert orders() == {"backed-up", "held", "archived", "late"}
        assert "FORBIDDEN" in shell(from_history.replace("order/", "user/"), token="orders", exit_code=1)

        shell("kvctl keyspaces set default --history 0; kvctl delete-range --prefix order/ --yes")
        eventually(lambda: "COMPACTED" in shell(f"{from_history.strip()} --dry-run 2>&1 || true", token="orders"))
        shell(from_archive, token="orders")
        assert orders() == {"backed-up", "held", "archived"}

        kv.delete_range(prefix="order/")
        shell(from_backup)
        assert orders() == {"backed-up", "held"}
        (pipeline,) = [line for line in from_backup.splitlines() if "|" in line]
        shell(pipeline, exit_code=1)  # the runbook has deleted the keyspace that it exports
