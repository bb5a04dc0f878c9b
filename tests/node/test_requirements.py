"""A restart, a new node or a lost directory never turns off a protection that the cluster has required."""

import asyncio
import shutil

import aiohttp
import msgspec
import pytest

from kvstore.base.clock import SystemClock
from kvstore.base.errors import StartRefused
from kvstore.base.policy_document import NewCredential
from kvstore.node.member_file import MemberFile
from kvstore.server.config.node import Phase
from kvstore.testing import LocalCluster
from tests.cli.conftest import Kvctl
from tests.node.gossip import QUICK, all_alive
from tests.tls.conftest import Pki

pytestmark = pytest.mark.medium

ROOT = "the-root-token-0123456789"
SECURED = {"cluster_secrets": (b"the-cluster-secret-0123",), "root_tokens": (ROOT,), **QUICK}
NO_TLS = {"tls_cert": None, "tls_key": None, "tls_ca": None}


async def kvctl(cluster, *arguments, token=ROOT, exit_code=0):
    file = cluster.folder / "token"
    file.write_text(token)
    command = Kvctl(",".join(f"http://{node.address}" for node in cluster.nodes.values()) or cluster.endpoints[0])
    return await asyncio.to_thread(command, "--token-file", str(file), *arguments, exit_code=exit_code)


async def restart(cluster, name, **settings):
    """Kill the node if it runs, and start it with settings that apply to this start only."""
    if name in cluster.nodes:
        await cluster.kill(name)
    before = cluster._settings
    cluster._settings = before | settings
    try:
        await cluster.start(name)
    finally:
        cluster._settings = before


async def test_no_weaker_configuration_starts_even_just_after_the_first_start(tmp_path):
    weaker = [
        ({"root_tokens": ()}, "requires authentication: give it --root-token-file"),
        ({"root_tokens": (), "insecure": True}, "requires authentication"),
        ({"auth_mode": Phase.ACCEPT}, "give it --auth-mode require"),
        ({"auth_mode": Phase.ACCEPT, "secret_mode": Phase.SEND}, "--secret-mode require"),
        ({"tls_mode": Phase.SEND}, "requires TLS: give it --tls-mode require"),
        (
            {"root_tokens": (), "cluster_secrets": (), **NO_TLS},
            "requirements remove authentication tls secret --data",
        ),
    ]
    async with LocalCluster(nodes=1, **SECURED, **Pki(tmp_path).settings) as cluster:
        for settings, message in weaker:
            with pytest.raises(StartRefused, match=message):
                await restart(cluster, "n1", **settings)
        await restart(cluster, "n1")


async def test_a_member_a_new_node_and_an_emptied_one_are_refused():
    async with LocalCluster(nodes=3, **SECURED) as cluster:
        await all_alive(cluster)
        with pytest.raises(StartRefused, match="cluster requires authentication"):
            await restart(cluster, "n3", root_tokens=())
        shutil.rmtree(cluster.folder / "n3")
        with pytest.raises(StartRefused, match="requires authentication, so a new node must too"):
            await restart(cluster, "n3", root_tokens=())
        cluster._settings["root_tokens"] = ()
        with pytest.raises(StartRefused, match="requires authentication, so a new node must too"):
            await cluster.add("n4")
        assert "n4" not in [member["name"] for member in await cluster.nodes["n1"].admin.members()]


async def test_a_rollout_can_be_taken_back_until_its_last_restart():
    async with LocalCluster(nodes=2, **SECURED, auth_mode=Phase.ACCEPT) as cluster:
        await restart(cluster, "n1", auth_mode=Phase.REQUIRE)
        await cluster.wait_ready()
        await all_alive(cluster)
        findings = msgspec.json.decode((await kvctl(cluster, "doctor", "-o", "json", exit_code=1)).stdout)
        assert "authentication is required by some nodes, but not by n2" in [one["what"] for one in findings]
        await restart(cluster, "n1")

        for name in ("n1", "n2"):
            await restart(cluster, name, auth_mode=Phase.REQUIRE)
        with pytest.raises(StartRefused, match="requires authentication"):
            await restart(cluster, "n1")


async def test_an_administrator_removes_a_requirement_also_for_a_member_that_is_down():
    async with LocalCluster(nodes=3, **SECURED) as cluster, aiohttp.ClientSession() as http:
        await all_alive(cluster)
        monitor = (await cluster.nodes["n1"].admin.credentials.create(NewCredential("m", role="monitor")))["token"]
        await cluster.stop("n3")
        await kvctl(cluster, "requirements", "remove", "authentication", token=monitor, exit_code=1)
        assert "authentication, secret" in (await kvctl(cluster, "requirements", token=monitor)).stdout
        url, root = f"{cluster.endpoints[0]}/v1/requirements", {"Authorization": f"Bearer {ROOT}"}
        async with http.delete(f"{url}/secret") as anonymous, http.delete(f"{url}/all", headers=root) as unknown:
            assert (anonymous.status, unknown.status) == (401, 400)

        for _ in range(2):
            answer = await kvctl(cluster, "requirements", "remove", "authentication", "-o", "json")
            members = msgspec.json.decode(answer.stdout)["members"]
            assert [one["required"] for one in members] == [["secret"], ["secret"], None]
        await restart(cluster, "n3", root_tokens=())
        await restart(cluster, "n1", root_tokens=())
        with pytest.raises(StartRefused, match="requires the cluster secret"):
            await restart(cluster, "n2", root_tokens=(), secret_mode=Phase.SEND)


async def test_a_requirement_is_removed_offline_and_returns_with_its_protection(tmp_path):
    async with LocalCluster(nodes=1, **SECURED, **Pki(tmp_path).settings) as cluster:
        remove = ("requirements", "remove", "tls", "--data")
        assert "in use" in (await kvctl(cluster, *remove, str(cluster.folder / "n1"), exit_code=1)).stderr
        assert "no MEMBER file" in (await kvctl(cluster, *remove, str(tmp_path), exit_code=1)).stderr
        await cluster.stop("n1")
        await kvctl(cluster, *remove, str(cluster.folder / "n1"))
        with pytest.raises(StartRefused, match="requires authentication:"):
            await restart(cluster, "n1", root_tokens=(), **NO_TLS)
        await restart(cluster, "n1", **NO_TLS)
        await restart(cluster, "n1")
        with pytest.raises(StartRefused, match="requires TLS"):
            await restart(cluster, "n1", **NO_TLS)


@pytest.mark.parametrize("record", ["from an earlier release", "damaged"])
async def test_without_a_record_credentials_show_that_authentication_was_on(record):
    async with LocalCluster(nodes=1, **SECURED) as cluster:
        await cluster.nodes["n1"].admin.credentials.create(NewCredential("app", role="monitor"))
        await cluster.stop("n1")
        if record == "damaged":
            (cluster.folder / "n1" / "MEMBER").write_bytes(b"\0" * 64)
        else:
            file = MemberFile(cluster.folder / "n1", SystemClock())
            file.save(msgspec.structs.replace(file.load(), required=None))
        with pytest.raises(StartRefused, match="requires authentication"):
            await restart(cluster, "n1", root_tokens=())
        await restart(cluster, "n1")
