"""Repairs on real nodes. A survivor's directory is assembled so that its shards stop at different moments."""

import asyncio
import shutil

import msgspec
import pytest

from kvstore.base.time_corrections import UNCORRECTED, Correction, Corrections
from kvstore.cli.diagnosis.doctor import diagnose
from kvstore.operations.leases import home_key
from kvstore.server.meta.policy import Credential, Tenant, read_policy
from kvstore.server.recovery.carry_out import carry_out
from kvstore.server.recovery.findings import report_paths
from kvstore.server.recovery.plan import make_plan
from kvstore.server.recovery.survey import stopped_node, survey
from kvstore.server.state.shard_meta import decode_meta
from kvstore.storage.planes import plane_ranges
from kvstore.storage.protocol import LogWrite, ShardChange
from kvstore.testing import LocalCluster
from raft import HardState
from tests.backups.backup.programs import end_of, start
from tests.cli.doctor import evidence
from tests.node.keyspaces import create
from tests.server.recovery.contents import fill

pytestmark = pytest.mark.slow
NEW = "f" * 32


async def stop_all(cluster):
    """n1 has applied and flushed everything."""
    wanted = {}
    for node in cluster.nodes.values():
        for group, replica in node.multiraft.core.replicas.items():
            wanted[group] = max(wanted.get(group, 0), replica.raw.commit)

    async def flushed():
        images = cluster.nodes["n1"].multiraft.environment.state_store.shards()
        return all(group in images and images[group].applied_index >= index for group, index in wanted.items())

    await cluster.until(flushed)
    for name in ("n2", "n3", "n1"):
        await cluster.kill(name)


async def roll_back(directory, copy, group):
    """Give one shard the state that it has in an older copy of the directory."""
    async with stopped_node(copy) as old, stopped_node(directory) as node:
        image = old.state.shards()[group]
        descriptor = decode_meta(image.meta).descriptor
        for low, high in plane_ranges(descriptor.start, descriptor.end):
            for key, _ in node.state.scan(low, high, limit=10_000, bytes_max=1 << 24)[0]:
                node.state.delete(key)
            for key, record in old.state.scan(low, high, limit=10_000, bytes_max=1 << 24)[0]:
                node.state.put(key, record)
        sessions = dict.fromkeys(node.state.sessions(group)) | dict(old.state.sessions(group))
        node.state.freeze()
        done = asyncio.Event()
        changes = {group: ShardChange(image, sessions)}
        node.state.write_frozen(
            changes | {one: ShardChange(other) for one, other in node.state.shards().items() if one != group}, done.set
        )
        await done.wait()
        done.clear()
        hard_state = HardState(term=image.applied_term, vote=0, commit=image.applied_index)
        node.log.submit(
            [LogWrite(group, reset=(image.applied_index, image.applied_term), hard_state=hard_state)], done.set
        )
        await done.wait()


async def copy_and_restart(cluster, directory, copy):
    await stop_all(cluster)
    shutil.copytree(directory, copy)
    await asyncio.gather(*map(cluster.start, ("n1", "n2", "n3")))
    await cluster.wait_ready()


async def recover(cluster, directory):
    async with stopped_node(directory) as node:
        found = survey(node)
        assert survey(node) == found, "replaying the log leaves no trace"
    plan = make_plan([msgspec.json.decode(msgspec.json.encode(found), type=type(found))], new_cluster=NEW)
    for _ in range(2):
        async with stopped_node(directory) as node:
            await carry_out(node, plan)
    await cluster.start("n1")
    await cluster.wait_ready()
    return plan


async def test_keys_end_with_a_lease_whose_shard_lost_them(tmp_path):
    directory = tmp_path / "n1"
    async with LocalCluster(3, data=tmp_path, flush_interval_ms=100) as cluster:
        async with cluster.client() as client:
            await fill(cluster, client)
            older = await client.grant_lease(600)
        assert home_key(older) > b"030", "every lease lives in shard 3, and the keys in shard 2"
        await copy_and_restart(cluster, directory, tmp_path / "copy")
        async with cluster.client() as client:
            newer = await client.grant_lease(600)
            await client.put(b"00-older", b"v", lease=older)
            await client.put(b"00-newer", b"v", lease=newer)
        await stop_all(cluster)
        await roll_back(directory, tmp_path / "copy", 3)
        plan = await recover(cluster, directory)
        assert {(one.leases, one.keys, one.repaired) for one in plan.findings if one.kind == "lease"} == {
            ((older,), (b"00-older",), True),
            ((newer,), (b"00-newer",), True),
        }
        async with cluster.client() as client:

            async def is_gone(key):
                return await client.get(key) is None

            await cluster.until(lambda: is_gone(b"00-newer"))
            assert await client.get(b"00-older") == b"v"
            await client.revoke_lease(older)
            await cluster.until(lambda: is_gone(b"00-older"))


async def test_the_meta_group_catches_up_and_the_report_stays_until_it_is_removed(tmp_path):
    directory = tmp_path / "n1"

    async def set_credentials(corrections=UNCORRECTED, **hashes):
        credentials = {name: Credential(name, token_hash=value) for name, value in hashes.items()}
        leader = next(node for node in cluster.nodes.values() if node.multiraft.leads(1))
        changes = {"credentials": credentials, "corrections": corrections}
        policy = await leader.admin.policy.change(lambda old: msgspec.structs.replace(old, **changes))
        await cluster.nodes["n1"].admin.policy.catch_up(policy.version)
        return policy.version

    async with LocalCluster(3, data=tmp_path, flush_interval_ms=100) as cluster:
        async with cluster.client() as client:
            await fill(cluster, client)
        await set_credentials(kept=b"1", revoked=b"2", rotated=b"3")
        await copy_and_restart(cluster, directory, tmp_path / "copy")
        number = (await create(cluster, "orders"))["number"]
        await cluster.nodes["n1"].admin.tenants.update("orders", {"quota_bytes": 1 << 20})
        async with cluster.client(keyspace="orders") as client:
            await client.put(b"order", b"17")
        corrections = Corrections((Correction(1, 0),))
        version = await set_credentials(corrections, kept=b"1", rotated=b"4", created=b"5")
        await stop_all(cluster)
        await roll_back(directory, tmp_path / "copy", 1)
        await recover(cluster, directory)

        async with cluster.client(keyspace=f"recovered-{number}") as client:
            assert await client.get(b"order") == b"17"
        node = cluster.nodes["n1"]
        policy = read_policy(node.multiraft.core.replicas[1].state)
        assert policy.version > version
        assert policy.corrections == corrections
        assert policy.credentials.keys() == {"kept", "rotated"}
        assert policy.tenants == {number: Tenant(quota_bytes=1 << 20)}

        code, out, _ = await end_of(await start([], "recover", "report", str(directory), "-o", "json"))
        unrepaired = [one["message"] for one in msgspec.json.decode(out)[0]["findings"] if not one["repaired"]]
        assert code == 0
        assert len(unrepaired) == 3
        for text in ("its record was lost", "'created' is lost", "'rotated' has an OLDER"):
            assert any(text in message for message in unrepaired)

        def warnings():
            gathered = evidence()
            gathered.statuses = {"n1": node.admin.status()}
            return [one.what for one in diagnose(gathered) if one.check == "recovery"]

        assert warnings() == ["a recovery left 3 findings to check (credential, keyspace) in shard 1"]
        report_paths(directory)[0].unlink()
        assert warnings() == []
