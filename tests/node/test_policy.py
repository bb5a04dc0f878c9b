"""A policy change reaches every node, and a node keeps its copy while the meta group is unavailable."""

from msgspec.structs import replace

from kvstore.server.meta.policy import Credential, Policy, Tenant
from kvstore.server.meta.policy_cache import PolicyCache
from tests.node.serving import running

CREDENTIALS = {"app": Credential("app", token_hash=b"hash")}


async def test_a_change_reaches_every_node_and_survives_a_restart_without_quorum():
    async with running(nodes=4) as (cluster, _):
        leader = cluster.nodes[await cluster.leader(1)]
        await leader.admin.policy.refresh(10)
        await leader.admin.policy.change(lambda old: replace(old, credentials=CREDENTIALS, tenants={1: Tenant(5)}))

        async def everywhere():
            copies = [node.admin.policy.cache.current for node in cluster.nodes.values()]
            return all(one and (one.credentials, one.tenants) == (CREDENTIALS, {1: Tenant(5)}) for one in copies)

        await cluster.until(everywhere)
        for name in list(cluster.nodes):
            await cluster.kill(name)
        await cluster.start("n4")
        assert await everywhere()


def test_the_cache_ignores_older_foreign_and_damaged_policies(tmp_path):
    path = tmp_path / "policy"
    cache = PolicyCache(path, "one")
    cache.learn(Policy(7, CREDENTIALS))
    cache.learn(Policy(6))
    assert PolicyCache(path, "one").current == Policy(7, CREDENTIALS)
    assert PolicyCache(path, "other").current is None
    data = path.read_bytes()
    for at in range(len(data)):
        path.write_bytes(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
        assert PolicyCache(path, "one").current == Policy(7, CREDENTIALS)
    assert PolicyCache(path, "one", repairs=True).damaged == ["policy"]
    assert path.read_bytes() == data
    for damaged in (path, tmp_path / "policy.copy"):
        damaged.write_bytes(bytes(len(data)))
    assert PolicyCache(path, "one", repairs=True).current is None


def test_a_lost_write_does_not_bring_back_an_older_policy(tmp_path):
    path = tmp_path / "policy"
    cache = PolicyCache(path, "one")
    cache.learn(Policy(7, CREDENTIALS))
    older = path.read_bytes()
    cache.learn(Policy(8))
    path.write_bytes(older)
    assert PolicyCache(path, "one").current == Policy(8)


async def test_anonymous_callers_cannot_create_credentials_during_a_rollout():
    async with running(nodes=1, root_tokens=("r" * 32,), auth_mode="accept") as (cluster, http):
        base = f"http://{cluster.address('n1')}/v1"
        assert (await http.put(f"{base}/kv/default/key")).status == 200
        assert (await http.post(f"{base}/tokens", json={"name": "planted", "role": "admin"})).status == 401


async def test_an_unsigned_peer_request_is_audited(tmp_path):
    async with running(nodes=1, root_tokens=("r" * 32,), audit_log=tmp_path / "audit") as (cluster, http):
        assert (await http.post(f"http://{cluster.address('n1')}/v1/peer/admin")).status == 401
    assert "POST /v1/peer/admin" in (tmp_path / "audit").read_text()
