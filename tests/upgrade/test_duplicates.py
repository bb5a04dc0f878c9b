"""Real processes: a copy of a node is refused beside this release and the last one, and doctor names both."""

import json
import shutil
import signal

import pytest

from kvstore.testing.polling import until
from kvstore.testing.ports import free_port
from kvstore.testing.process_cluster import NodeProcess
from tests.upgrade.clusters import kvctl, released_cluster, replace_program
from tests.upgrade.programs import RELEASE_0_5

pytestmark = pytest.mark.slow


async def test_copies_are_refused_during_an_upgrade(tmp_path):
    cluster, _ = released_cluster(tmp_path, 3, RELEASE_0_5)
    async with cluster:
        original = cluster["n2"]

        async def copies(*folders):
            await original.stop()
            for folder in folders:
                shutil.copytree(original.data, tmp_path / folder / "n2")
            await cluster.start("n2")
            await cluster.wait_ready()
            return [NodeProcess("n2", tmp_path / folder, port=free_port(), flags=()) for folder in folders]

        async def refusal(copy, *flags):
            await copy.start(*flags)
            try:
                assert await copy.ended(60) == 2, copy.output()
            finally:
                await copy.kill()
            return "\n".join(copy.output())

        async def is_registered():
            return len(await cluster.get("n1", "/v1/members") or ()) == 3

        await until(is_registered)
        early, frozen = await copies("early", "frozen")
        assert f"n2 is already running at {original.address}" in await refusal(early)

        await replace_program(cluster, "n1", {})
        original.send(signal.SIGSTOP)
        try:
            assert original.address in await refusal(frozen, "--start-timeout-ms", "1000")
        finally:
            original.send(signal.SIGCONT)
        await cluster.wait_ready()
        findings = json.loads((await kvctl(cluster, "doctor -o json")).stdout)
        (found,) = [one for one in findings if one["check"] in ("node_duplicate", "node_replacing")]
        assert f"n2 at {original.address} has a second process at {frozen.address}" in found["what"]
        assert original.running
