"""Upgrades Compose clusters of the previous release, secures a running one, and then forgets the secure overlay."""

import asyncio
import json
import os
import shutil
import subprocess

import pytest

from kvstore.client import SyncClient, Unauthenticated
from kvstore.testing.polling import eventually
from tests.compose.compose import BUILD_SECONDS_MAX, SECURE, Compose, copy_project, engine_missing, own_address, run
from tests.compose.writers import Ledger, Writers
from tests.upgrade.programs import RELEASE_0_6

if missing := engine_missing():
    pytest.skip(missing, allow_module_level=True)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * BUILD_SECONDS_MAX)]

FOUNDERS = ("n1", "n2", "n3")
GAP_SECONDS_MAX = 12.0
ACCEPTING = {"KVSTORE_INSECURE": "true", "KVSTORE_TLS_MODE": "accept", "KVSTORE_AUTH_MODE": "accept"}


@pytest.fixture
def compose(tmp_path):
    """A project in a clone of the previous release."""
    for name in ("release", "old", "new"):
        (tmp_path / name).mkdir()
    run("git", "archive", "--output", str(tmp_path / "release.tar"), RELEASE_0_6)
    run("tar", "-xf", str(tmp_path / "release.tar"), "-C", str(tmp_path / "release"))
    address, image = own_address(79), f"kvstore:upgrade-{os.getpid()}"
    copy_project(tmp_path / "old", address, tmp_path / "release")
    copy_project(tmp_path / "new", address)
    one = Compose(f"kvstore-upgrade-{os.getpid()}", address, {"KVSTORE_IMAGE": image}, tmp_path / "old")
    run("make", "secret", folder=one.folder)
    try:
        yield one
    finally:
        print(one("logs", "--no-color", "--tail", "20"))
        one("down", "-v", "--remove-orphans")
        run("docker", "rmi", "--force", "--no-prune", image)


def start_and_pull(compose):
    """Start the previous release with one key, and then build the current one, as after `git pull`."""
    compose("build", "n1", seconds=BUILD_SECONDS_MAX)
    compose("up", "-d", *FOUNDERS)
    compose.wait_healthy(FOUNDERS)
    compose.exec("n1", "kvctl", "put", "fruit", "apple")
    new = compose.folder.with_name("new")
    shutil.copytree(compose.folder / "deploy/secrets", new / "deploy/secrets")
    compose.folder = new
    compose("build", "n1", seconds=BUILD_SECONDS_MAX)


def roll(compose, variables, check=lambda: None):
    compose.environment = {"KVSTORE_IMAGE": compose.environment["KVSTORE_IMAGE"]} | SECURE | variables
    for node in FOUNDERS:
        compose("up", "-d", "--no-deps", node)
        compose.wait_healthy([node])
        check()


async def roll_under_load(compose, *phases):
    """The writers use neither TLS nor a token."""
    async with Writers(Ledger(), [compose.url(node) for node in FOUNDERS]) as writers:
        for variables in phases:
            await asyncio.to_thread(roll, compose, variables)
            await writers.progress()
    assert writers.longest_gap < GAP_SECONDS_MAX


def client(compose, address, **options):
    endpoints = [f"https://{address}:700{node[1]}" for node in FOUNDERS]
    return SyncClient(endpoints, ca_file=compose.folder / "deploy/secrets/ca.crt", timeout=GAP_SECONDS_MAX, **options)


def check_refusal_without_the_overlay(compose):
    def all_remember():
        members = json.loads(compose.exec("n1", "kvctl", "-o", "json", "requirements"))["members"]
        return [len(one["required"]) for one in members] == [3, 3, 3]

    def has_refused(node):
        logs = subprocess.run(["docker", "logs", compose.container(node)], capture_output=True, text=True, check=True)
        assert "serving" not in logs.stderr
        return "--root-token-file" in logs.stderr and compose.inspect(node, "{{.RestartCount}}") != "0"

    eventually(all_remember, seconds=60)
    del compose.environment["COMPOSE_FILE"]
    compose("up", "-d", *FOUNDERS)
    eventually(lambda: all(map(has_refused, FOUNDERS)), seconds=60)
    for node in FOUNDERS:
        with pytest.raises(OSError, match=r"refused|reset|closed"):
            compose.get(node, "/v1/kv/default/fruit")

    compose.environment |= SECURE
    compose("up", "-d", *FOUNDERS)
    compose.wait_healthy(FOUNDERS)
    assert compose.exec("n2", "kvctl", "get", "fruit").strip() == "apple"


async def test_an_open_cluster_restarts_without_its_secret_and_is_secured_while_it_serves(compose):
    start_and_pull(compose)
    compose("up", "-d", *FOUNDERS)
    compose.wait_healthy(FOUNDERS)
    assert compose.exec("n2", "kvctl", "get", "fruit").strip() == "apple"

    published = own_address(80)
    token = (compose.make_credentials(f"n1,n2,n3,{published}") / "root-token").read_text().strip()
    sending = ACCEPTING | {"KVSTORE_SECRET_MODE": "send", "KVSTORE_TLS_MODE": "send", "KVSTORE_PUBLISH": published}
    await roll_under_load(compose, ACCEPTING | {"KVSTORE_SECRET_MODE": "accept"}, sending)

    def require():
        with client(compose, published, token=token) as kv:
            roll(compose, {"KVSTORE_PUBLISH": published}, lambda: kv.incr("restarts"))
        with pytest.raises(Unauthenticated), client(compose, published) as kv:
            kv.get("fruit")

    await asyncio.to_thread(require)
    check_refusal_without_the_overlay(compose)


async def test_an_open_cluster_rolls_with_its_secret_through_the_overlay(compose):
    start_and_pull(compose)
    compose.make_credentials("n1,n2,n3")
    await roll_under_load(compose, ACCEPTING)
    assert compose.exec("n2", "kvctl", "get", "fruit").strip() == "apple"


def test_a_secure_cluster_rolls(compose):
    compose.make_credentials("n1,n2,n3")
    compose.environment |= SECURE
    start_and_pull(compose)
    roll(compose, {}, lambda: compose.exec("n1", "kvctl", "incr", "restarts"))
    check_refusal_without_the_overlay(compose)
