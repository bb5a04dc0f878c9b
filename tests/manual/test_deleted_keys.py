"""The manual's recipe for deleted keys works as printed, on a cluster with TLS and tokens."""

from __future__ import annotations

import subprocess

import pytest

from docs.manual.assemble import ROOT
from kvstore.testing import ThreadedCluster
from kvstore.transport.certificates import make_ca, make_node
from tests.cli.test_readme import surroundings

TOKEN = "root-token-for-tests"


@pytest.mark.slow
def test_a_deleted_prefix_is_restored(tmp_path):
    section = (ROOT / "docs/failures.md").read_text().partition("\n## Restore deleted keys\n")[2]
    keep_history, restore = section.replace("/backups/", "").split("```")[1:4:2]
    ca = make_ca()
    node = make_node(ca, "node", ["127.0.0.1"])
    files = {"tls_ca": ca.cert, "tls_cert": node.cert, "tls_key": node.key}
    for name, data in (files | {"root": TOKEN.encode()}).items():
        (tmp_path / name).write_bytes(data)
    environment = surroundings(tmp_path) | {"KVCTL_CA_FILE": "tls_ca", "KVCTL_TOKEN_FILE": "root"}

    def shell(script, exit_code=0):
        ended = subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert ended.returncode == exit_code, ended.stderr
        return ended.stdout

    with ThreadedCluster(root_tokens=(TOKEN,), **{name: tmp_path / name for name in files}) as cluster:
        environment["KVCTL_ENDPOINTS"] = cluster.address("n1")
        kv = cluster.sync_client()
        kv.put_many({"order/1": "paid", "user/1": "old"})
        kv.put("order/2", "held", ttl=3_600)
        shell("kvctl backup monday")
        kv.put("user/1", "new")
        revision = kv.put("order/999", "late")
        shell("kvctl delete-range --prefix order/ --yes")

        shell(keep_history + restore)
        assert [(item.key, item.value) for item in kv.scan()] == [
            (b"order/1", b"paid"),
            (b"order/2", b"held"),
            (b"user/1", b"new"),
        ]
        assert kv.ttl("order/2") > 0
        assert shell(f"kvctl get order/999 --revision {revision}").strip() == "late"
        (pipeline,) = [line for line in restore.splitlines() if "|" in line]
        shell(pipeline, exit_code=1)  # the recipe has deleted the keyspace that it exports
