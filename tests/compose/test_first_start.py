"""Tests the manual's first start, with and without overlays, when no image has been built yet.

The commands are extracted from the page and run with each installed Compose in a copy of the project, on a separate
address. Prometheus and Grafana start too. If their images are missing, stand-ins are used to avoid a download: one runs
the machine's `prometheus`, and the one for Grafana does nothing.
"""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from kvstore.client import SyncClient, Unauthenticated
from kvstore.testing.polling import eventually
from tests.compose.compose import (
    BUILD_SECONDS_MAX,
    ROOT,
    SECURE,
    Compose,
    copy_project,
    engine_missing,
    own_address,
    run,
)
from tests.deploy.fetch import get_json
from tests.deploy.files import generations, printed

FOUNDERS = ("n1", "n2", "n3")
IDLE = 'FROM python:3.15-slim\nSTOPSIGNAL SIGKILL\nENTRYPOINT ["sh", "-c", "exec sleep infinity"]\n'
PROMETHEUS = 'FROM python:3.15-slim\nCOPY prometheus /bin/\nENTRYPOINT ["/bin/prometheus"]\n'

if missing := engine_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(BUILD_SECONDS_MAX + 100)]


each_generation = pytest.mark.parametrize("command", generations(), ids=" ".join)


def follow(page: str, compose: Compose, command: list[str]) -> str:
    """Runs the page's commands in one shell, with no pause between them, and returns what they print."""
    compose.command = command
    script = printed(page).replace("docker compose", shlex.join(command)).replace("127.0.0.1", compose.address)
    variables = {
        "COMPOSE_PROJECT_NAME": compose.project,
        "KVCTL": str(Path(sys.executable).with_name("kvctl")),
        "HOSTS": f"n1,n2,n3,n4,n5,{compose.address}",
    }
    environment = os.environ | variables | compose.environment
    return run("sh", "-ec", script, seconds=BUILD_SECONDS_MAX, folder=compose.folder, environment=environment, given="")


@pytest.fixture(scope="module")
def stand_ins(tmp_path_factory) -> Iterator[None]:
    wanted = re.findall(r"^    image: (\S+)$", (ROOT / "docker-compose.yml").read_text(), re.MULTILINE)
    assert len(wanted) == 2
    made = [image for image in wanted if not run("docker", "images", "-q", image).strip()]
    try:
        for image in made:
            context = tmp_path_factory.mktemp("image")
            if "prometheus" in image:
                shutil.copy(shutil.which("prometheus") or pytest.skip("needs prometheus"), context)
            (context / "Dockerfile").write_text(PROMETHEUS if "prometheus" in image else IDLE)
            run("docker", "build", "-t", image, str(context))
        yield
    finally:
        for image in made:
            run("docker", "rmi", "--force", image)


@pytest.fixture
def compose(tmp_path: Path, stand_ins: None) -> Iterator[Compose]:
    copy_project(tmp_path, own_address(78))
    image = f"kvstore:first-start-{os.getpid()}"
    one = Compose(f"kvstore-first-{os.getpid()}", own_address(78), {"KVSTORE_IMAGE": image}, tmp_path)
    try:
        yield one
    finally:
        one("--profile", "five", "--profile", "archive", "down", "-v", "--remove-orphans")
        run("docker", "rmi", "--force", image)


@each_generation
def test_the_documented_first_start(compose: Compose, command: list[str]) -> None:
    said = follow("operations.md", compose, command)
    compose.wait_healthy(FOUNDERS)
    assert all(node in said for node in FOUNDERS)
    assert {one["state"] for one in compose.members("n1")} == {"alive"}


@each_generation
@pytest.mark.skipif(not shutil.which("etcdctl"), reason="the commands use etcdctl")
def test_the_etcd_overlay(compose, command):
    assert follow("etcd.md", compose, command).endswith("OK\n")
    assert compose.exec("n2", "kvctl", "--keyspace", "etcd", "get", "greeting").strip() == "hello"


@each_generation
def test_the_override_with_tls_and_authentication(compose, command):
    follow("security.md", compose, command)
    secrets = compose.folder / "deploy" / "secrets" / "node"
    monitor = (secrets.parent / "monitor" / "token").read_text().strip()
    assert "prometheus" in compose.exec(
        "n2", "env", "-u", "KVCTL_TOKEN_FILE", f"KVCTL_TOKEN={monitor}", "kvctl", "whoami"
    )
    compose.wait_healthy(FOUNDERS)
    token = compose("exec", "-T", "n1", "kvctl", "tokens", "create", "app", "--grant", "default:write").strip()
    endpoint = f"https://{compose.address}:7002"
    with SyncClient(endpoint, ca_file=secrets / "ca.crt", token=token, timeout=30) as kv:
        kv.put("key", "value")
    assert compose("exec", "-T", "n3", "kvctl", "get", "key").strip() == "value"
    with pytest.raises(Unauthenticated), SyncClient(endpoint, ca_file=secrets / "ca.crt") as kv:
        kv.get("key")

    def scraped():
        with suppress(OSError):
            answer = get_json(f"http://{compose.address}:9090/api/v1/query?query=up==1")
            return {one["metric"]["instance"] for one in answer["data"]["result"]}

    compose.environment |= SECURE
    compose("--profile", "five", "--profile", "archive", "up", "-d")
    eventually(lambda: scraped() == {*FOUNDERS, "n4", "n5"}, seconds=120)

    (stop,) = re.findall(r"`docker compose ([^`]* down)`", (ROOT / "docs" / "operations.md").read_text())
    compose(*stop.split(), "-v")
    for kind in (("ps", "-a"), ("volume", "ls"), ("network", "ls")):
        assert run("docker", *kind, "-q", "--filter", f"label=com.docker.compose.project={compose.project}") == ""


def test_the_follower_archives_a_secure_cluster(compose):
    compose.make_credentials("n1,n2,n3")
    compose.environment |= SECURE | {"COMPOSE_PROFILES": "archive"}
    compose("build", "n1", seconds=BUILD_SECONDS_MAX)
    compose("up", "-d", *FOUNDERS)
    compose.wait_healthy(FOUNDERS)
    compose.exec("n1", "kvctl", "put", "key", "value")
    compose("up", "-d", "archive")
    wait = "until kvctl archive list /var/lib/kvstore/archive | grep default; do sleep 1; done"
    compose("exec", "-T", "archive", "sh", "-c", wait)
    compose.exec("archive", "kvctl", "restore", "/var/lib/kvstore/archive", "--only", "default", "--as", "copy")
    assert compose.exec("n2", "kvctl", "--keyspace", "copy", "get", "key").strip() == "value"


def test_the_kubernetes_pods_form_a_cluster(compose):
    """Runs the StatefulSet's container, with its command, variables and DNS names, as four Compose services."""
    secrets = compose.make_credentials("*.kvstore.test.svc")
    shutil.copy(secrets.parent / "cluster", secrets)
    compose("build", "n1", seconds=BUILD_SECONDS_MAX)
    *_, stateful_set = yaml.safe_load_all((ROOT / "deploy/kubernetes/kvstore.yaml").read_text())
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    shell, option, script = container["command"]  # the init container's work goes before it

    def pod(name):
        fields = {
            "metadata.name": name,
            "metadata.namespace": "test",
            "spec.nodeName": name,
            "status.podIPs": "10.0.0.1",
        }
        variables = {}
        for one in container["env"]:
            value = one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[one["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], value)
        return {
            "image": compose.environment["KVSTORE_IMAGE"],
            "entrypoint": [shell, option, f"touch /var/lib/kvstore/first-volume\n{script}".replace("$", "$$")],
            "environment": variables,
            "read_only": True,
            "volumes": [f"{secrets}:/etc/kvstore:ro"],
            "networks": {"default": {"aliases": [f"{name}.kvstore.test.svc"]}},
        }

    names = [f"kvstore-{ordinal}" for ordinal in range(4)]
    (compose.folder / "docker-compose.yml").write_text(yaml.safe_dump({"services": {one: pod(one) for one in names}}))
    compose("up", "-d")
    compose.wait_healthy(names)
    compose("exec", "-T", names[3], "kvctl", "put", "key", "value")
    assert compose("exec", "-T", names[0], "kvctl", "get", "key").strip() == "value"
