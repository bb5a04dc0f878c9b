"""The shipped Prometheus configuration scrapes a real host of two processes, over TLS and with a monitor token."""

import asyncio
import json
import os
import signal
import sys

import pytest
import yaml

from kvstore.storage.directory import holder
from kvstore.system.child_process import environment, tie_to_parent
from kvstore.testing.polling import until
from kvstore.testing.secure import secure_flags
from tests.cli.conftest import Kvctl
from tests.cli.serve_process import two_free_ports
from tests.deploy.files import DEPLOY
from tests.deploy.prometheus import Prometheus, prometheus_missing

if missing := prometheus_missing():
    pytest.skip(missing, allow_module_level=True)


def write_config(folder, port):
    """Keeps only the targets of the example in the comment."""
    text = (DEPLOY / "prometheus" / "prometheus.secure.yml").read_text()
    for old, new in {
        "# - {": "- {",
        "host-a:7001": f"localhost:{port}",
        "host-a:7002": f"localhost:{port + 1}",
        "/etc/kvstore": str(folder),
        "alerts.yml": str(DEPLOY / "prometheus" / "alerts.yml"),
    }.items():
        text = text.replace(old, new)
    config = yaml.safe_load(text)
    (job,) = config["scrape_configs"]
    del job["dns_sd_configs"], job["static_configs"][:3]
    (path := folder / "prometheus.yml").write_text(json.dumps(config))
    return path


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_restart_of_the_first_node_is_reported(tmp_path):
    port, secrets = two_free_ports(), tmp_path / "secrets"
    flags = f"--name a --data a --listen 127.0.0.1:{port} --processes 2 --reserve-bytes 0".split()
    flags += secure_flags(secrets, ("127.0.0.1", "localhost"))
    access = "--ca-file", str(secrets / "ca.crt"), "--token-file", str(secrets / "root-token")

    async def kvctl(*arguments):
        return await asyncio.to_thread(Kvctl(f"https://127.0.0.1:{port + 1}"), *access, *arguments, exit_code=None)

    async def has_token():
        created = await kvctl("tokens", "create", "prometheus", "--role", "monitor")
        (secrets / "token").write_text(created.stdout)
        return created.exit_code == 0

    async def doctor_reports_it():
        return "the supervisor restarted a (exited)" in (await kvctl("doctor")).stdout

    host = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "kvstore.cli", "serve", *flags),
        cwd=tmp_path,
        env=environment(os.environ),
        preexec_fn=tie_to_parent(),
    )
    try:
        await until(has_token, seconds=120, interval=0.5)
        async with Prometheus(tmp_path, {}, config=write_config(secrets, port)) as prometheus:
            for name in ("a", "a.2"):
                await prometheus.wait_samples(f'sum(kvstore_host_node_up{{instance="{name}"}}) == 2', seconds=60)
            os.kill(holder(tmp_path / "a" / "node-1"), signal.SIGKILL)
            await prometheus.wait_firing("KvstoreNodeRestarted", seconds=60)
        await until(doctor_reports_it, seconds=60, interval=0.5)
    finally:
        host.terminate()
        await host.wait()
