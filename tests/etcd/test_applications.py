"""Real applications run on the etcd API.

`kube-smoke` drives a kube-apiserver, and `patroni-smoke` fails a PostgreSQL cluster over. Each takes HOST:PORT, and
exits with 0 on success. CI puts both on PATH.
"""

import asyncio
import shutil
import subprocess

import pytest

from kvstore.testing import ProcessCluster


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("script", ["kube-smoke", "patroni-smoke"])
async def test_application(script, tmp_path):
    if not shutil.which(script):
        pytest.skip(f"{script} is not on PATH")
    async with ProcessCluster(tmp_path, etcd=["etcd"]) as cluster:
        command = [script, cluster.etcd_address("n2")]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
