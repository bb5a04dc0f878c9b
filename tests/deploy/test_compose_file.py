"""Checks the contents of docker-compose.yml, and that Compose v1 and v2 interpret it the same way.

The file is parsed directly, and resolved by whichever of docker-compose (1.29) and docker compose (v2) is installed.
Neither needs a Docker engine. tests/compose tests the running containers.
"""

import os
import re
import subprocess
from typing import Any

import pytest
import yaml

from tests.deploy.files import ROOT, generations, printed

FILE = ROOT / "docker-compose.yml"
TEXT = FILE.read_text()
FOUNDERS, JOINERS = ("n1", "n2", "n3"), ("n4", "n5")
NODES = (*FOUNDERS, *JOINERS)

KEYS_OF_BOTH = {  # service keys that Compose 1.29 and v2 interpret the same way
    "image", "build", "init", "restart", "stop_grace_period", "read_only", "cap_drop", "security_opt", "secrets",
    "healthcheck", "logging", "hostname", "environment", "ports", "volumes", "profiles", "command", "depends_on",
    "pull_policy", "entrypoint",
}  # fmt: skip


def services() -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = yaml.safe_load(TEXT)["services"]
    return found


def test_each_node_has_an_address_a_volume_and_a_health_check() -> None:
    file, found = yaml.safe_load(TEXT), services()
    ports: set[str] = set()
    for number, name in enumerate(NODES, 1):
        node = found[name]
        environment = node["environment"]
        assert (environment["KVSTORE_NAME"], node["hostname"]) == (name, name)
        assert environment["KVSTORE_LISTEN"] == f"0.0.0.0:{7000 + number}"
        ports |= set(node["ports"])
        remembers = ["first-start:/var/lib/kvstore-first-start"] if name in FOUNDERS else []
        assert node["volumes"] == [f"{name}:/var/lib/kvstore", *remembers]
        assert name in file["volumes"]
        assert node["healthcheck"]["test"][0] == "CMD"
        assert node["read_only"] and node["cap_drop"] == ["ALL"]
    assert len(ports) == len(NODES)


def test_the_image_remembers_the_first_start_in_the_volume_that_the_founders_share() -> None:
    image = (ROOT / "Dockerfile").read_text()
    (folder,) = re.findall(r"KVSTORE_FIRST_START_FILE=(\S+)/", image)
    assert f"\nVOLUME {folder}\n" in image and f"install -d -m 1777 {folder}\n" in image
    assert f"first-start:{folder}" in services()["n1"]["volumes"]
    assert yaml.safe_load(TEXT)["volumes"]["first-start"] is None, "so `down -v` deletes it"


def test_three_nodes_and_by_a_profile_five_in_three_zones() -> None:
    found = services()
    assert [name for name in NODES if "profiles" not in found[name]] == list(FOUNDERS)
    assert [name for name in NODES if found[name].get("profiles") == ["five"]] == list(JOINERS)
    zones = [found[name]["environment"]["KVSTORE_LABELS"] for name in NODES]
    assert zones == ["zone=a", "zone=b", "zone=c", "zone=a", "zone=b"]
    for name in FOUNDERS:
        assert found[name]["environment"]["KVSTORE_INITIAL_CLUSTER"] == "n1=n1:7001,n2=n2:7002,n3=n3:7003"
    for name in JOINERS:
        assert found[name]["environment"]["KVSTORE_JOIN"] == "n1:7001,n2:7002,n3:7003"


def test_nothing_is_asked_of_compose_that_one_generation_lacks() -> None:
    assert set(yaml.safe_load(TEXT)) == {"x-node", "x-settings", "x-founder", "x-joiner", "services", "volumes"}
    for name, service in services().items():
        assert set(service) <= KEYS_OF_BOTH, name


@pytest.mark.parametrize(("overlay", "page"), [("etcd", "etcd.md"), ("secure", "security.md")])
def test_an_overlay_prints_the_commands_of_the_manual(overlay, page):
    """tests/compose runs the manual's."""
    comments = re.findall(r"^#   (.*)$", (ROOT / f"deploy/compose.{overlay}.yml").read_text(), re.MULTILINE)
    assert comments == printed(page).splitlines()
    assert f"export COMPOSE_FILE=docker-compose.yml:deploy/compose.{overlay}.yml" in comments


@pytest.mark.slow
@pytest.mark.parametrize("command", generations(), ids=" ".join)
@pytest.mark.parametrize("secure", [False, True])
def test_the_follower_is_a_confined_client_with_a_volume_of_its_own(command, secure):
    files = ["-f", str(FILE), *(("-f", "deploy/compose.secure.yml") if secure else ())]
    options = ["--retain", "30d"] if secure else []
    said = subprocess.run(
        [*command, *files, "--profile", "archive", "config"],
        capture_output=True, text=True, timeout=60, check=True, cwd=ROOT,
        env=os.environ | {"KVSTORE_ARCHIVE_OPTIONS": " ".join(options)},
    )  # fmt: skip
    found = yaml.safe_load(said.stdout)["services"]
    follower, node = found["archive"], found["n1"]
    assert follower["profiles"] == ["archive"]
    words = follower["command"].split() if isinstance(follower["command"], str) else follower["command"]  # 1.29, v2
    assert follower["entrypoint"] + words == ["kvctl", "archive", "follow", "/var/lib/kvstore/archive", *options]
    assert follower["stop_grace_period"] == "35s"
    assert services()["archive"]["volumes"] == ["archive:/var/lib/kvstore"]
    assert len(follower["volumes"]) == len(node["volumes"]) - 1, "all but first-start"
    for name in "KVCTL_ENDPOINTS", "KVCTL_CA_FILE", "KVCTL_TOKEN_FILE":
        assert follower["environment"].get(name) == node["environment"].get(name)
    assert follower["read_only"] and follower["cap_drop"] == ["ALL"]
    assert not follower.get("secrets") and not follower.get("ports")


def test_mounted_directories_exist() -> None:
    for service in services().values():
        for volume in service["volumes"]:
            if volume.startswith("./"):
                assert (ROOT / volume.split(":")[0]).is_dir()


def resolved(command, *overlays, **variables):
    files = [part for one in (FILE, *(f"deploy/compose.{name}.yml" for name in overlays)) for part in ("-f", str(one))]
    said = subprocess.run(
        [*command, *files, "--profile", "five", "config"],
        capture_output=True, text=True, timeout=60, check=False, env=os.environ | variables, cwd=ROOT,
    )  # fmt: skip
    assert said.returncode == 0, said.stderr
    assert "warn" not in said.stderr.lower(), said.stderr
    return yaml.safe_load(said.stdout)


def addresses(service):
    """Where its ports are published. Compose 1.29 prints them as text."""
    return {one.split(":")[0] if isinstance(one, str) else one["host_ip"] for one in service["ports"]}


@pytest.mark.medium
@pytest.mark.parametrize("command", generations(), ids=" ".join)
def test_an_open_cluster_needs_no_file_and_is_published_only_on_loopback(command):
    found = resolved(command, "etcd", KVSTORE_PUBLISH="10.0.0.1")
    assert "secrets" not in found
    for name in (*NODES, "prometheus", "grafana"):
        assert addresses(found["services"][name]) == {"127.0.0.1"}
    assert {found["services"][name]["environment"]["KVSTORE_INSECURE"] for name in NODES} == {"true"}


@pytest.mark.medium
@pytest.mark.parametrize("command", generations(), ids=" ".join)
def test_the_secure_overlay_requires_every_protection_and_publishes_only_the_nodes(command, tmp_path):
    (secret := tmp_path / "cluster").touch()
    found = resolved(command, "secure", KVSTORE_PUBLISH="10.0.0.1", KVSTORE_SECRET_FILE=str(secret))
    assert found["secrets"]["cluster"]["file"] == str(secret)
    for name in NODES:
        node = found["services"][name]
        assert addresses(node) == {"127.0.0.1", "10.0.0.1"}
        assert node["environment"]["KVSTORE_INSECURE"] == "false"
        assert {node["environment"][f"KVSTORE_{one}_MODE"] for one in ("SECRET", "TLS", "AUTH")} == {"require"}
    assert addresses(found["services"]["prometheus"]) == addresses(found["services"]["grafana"]) == {"127.0.0.1"}
