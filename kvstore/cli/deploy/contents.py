"""The files that `kvctl bundle` derives from a bundle's description and secrets. Nothing here touches the bundle."""

import json
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib import resources
from pathlib import PurePath
from typing import Any

import msgspec

from kvstore.base.policy_document import CredentialEntry, PolicyDocument
from kvstore.cli.deploy.description import (
    ARCHIVE,
    CLIENT_FILE,
    ETC,
    FOLLOWER_UNIT,
    GRAFANA,
    HOST_FILE,
    NODE_UNIT,
    PROMETHEUS,
    SECRETS,
    Archive,
    Bundle,
    Host,
    HostRecord,
)
from kvstore.cli.deploy.node_settings import node_toml
from kvstore.server.meta.policy import hash_token
from kvstore.server.transport.certificates import KeyPair

Files = dict[str, bytes]  # by relative path

ENCRYPTION_KEY, AWS_CREDENTIALS = "encryption-key", "aws-credentials"  # in the bundle's archive/
FOLLOWER_TEMPLATE = f"""\
# Further settings for the archive's follower, as NAME=VALUE without `export`. Every other file in this directory is
# installed beside them, in {ETC / ARCHIVE}.
# After a change, run `kvctl bundle` on the bundle, and install the follower's host again.

# ARCHIVE_OPTIONS=--retain 30d
# AWS_REGION=eu-west-1
# AWS_CA_BUNDLE={ETC / ARCHIVE}/bucket-ca.crt
"""
_SCRAPE = """\
# Written by kvctl bundle. The paths are relative to this file, and Prometheus' user must be able to read them.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvstore
    scheme: https
    tls_config: {ca_file: ca.crt}
    authorization: {credentials_file: token}
    file_sd_configs:
      - files: [targets.json]
"""


@dataclass(frozen=True, slots=True)
class Secrets:
    ca: bytes  # the certificates, without a key
    cluster: bytes = field(repr=False)
    root_token: bytes = field(repr=False)
    monitor_token: str = field(repr=False)


def shipped(name: str) -> bytes:
    """Raises ValueError if the package was built from a checkout that has text files in place of symbolic links."""
    data = resources.files("kvstore.cli.deploy").joinpath("files", name).read_bytes()
    if data.startswith(b"../"):
        raise ValueError(f"this package lacks {name}: build it from a checkout with symbolic links (core.symlinks)")
    return data


def pretty(document: object) -> bytes:
    return msgspec.json.format(msgspec.json.encode(document)) + b"\n"


def shared_files(bundle: Bundle, secrets: Secrets, directory: PurePath) -> Files:
    targets = [
        {"targets": [host.at(port)], "labels": {"instance": name}}
        for host in bundle.hosts
        for name, port in host.nodes(bundle.processes).items()
    ]
    return {
        CLIENT_FILE: _client_environment(bundle, directory / SECRETS),
        f"{PROMETHEUS}/prometheus.yml": _SCRAPE.encode(),
        f"{PROMETHEUS}/targets.json": json.dumps(targets, indent=2).encode() + b"\n",
        f"{PROMETHEUS}/alerts.yml": shipped("alerts.yml"),
        f"{PROMETHEUS}/ca.crt": secrets.ca,
        f"{PROMETHEUS}/token": f"{secrets.monitor_token}\n".encode(),
        **{f"{GRAFANA}/{name}": shipped(name) for name in ("cluster.json", "node.json")},
    }


def host_files(
    bundle: Bundle, host: Host, secrets: Secrets, pair: KeyPair, settings: Mapping[str, Any], follower: Files
) -> Files:
    """`follower` is the content of the bundle's archive/.

    Invariant: no host gets the CA's key, or another host's.
    """
    archive = bundle.archive if bundle.archive and bundle.archive.host == host.name else None
    monitor = CredentialEntry(
        name=bundle.monitor or "prometheus", role="monitor", token_hash=hash_token(secrets.monitor_token).hex()
    )
    files = {
        HOST_FILE: pretty(HostRecord(bundle=bundle.id, host=host, processes=bundle.processes, archive=archive)),
        "node.toml": node_toml(bundle, host, settings).encode(),
        "node.crt": pair.cert,
        "node.key": pair.key,
        "ca.crt": secrets.ca,
        "secret": secrets.cluster,
        "root-token": secrets.root_token,
        "credentials.json": pretty(PolicyDocument(credentials=(monitor,))),
        CLIENT_FILE: _client_environment(bundle, ETC),
        NODE_UNIT: _unit(NODE_UNIT).encode(),
    }
    if archive is not None:
        files[FOLLOWER_UNIT] = _follower_unit(archive, encrypted=ENCRYPTION_KEY in follower).encode()
        own = {**follower, "env": _follower_environment(bundle, archive, follower)}
        own |= {"cluster-ca.crt": secrets.ca, "root-token": secrets.root_token}
        files |= {f"{ARCHIVE}/{name}": data for name, data in own.items()}
    return files


def _endpoints(bundle: Bundle) -> str:
    return ",".join(f"https://{host.at(host.port)}" for host in bundle.hosts)


def _client_environment(bundle: Bundle, folder: PurePath) -> bytes:
    values = {"ENDPOINTS": _endpoints(bundle), "CA_FILE": folder / "ca.crt", "TOKEN_FILE": folder / "root-token"}
    lines = [f"export KVCTL_{name}={shlex.quote(str(value))}\n" for name, value in values.items()]
    header = "# Written by kvctl bundle. Read it with `.` to run kvctl with the root token.\n"
    return (header + "".join(lines)).encode(errors="surrogateescape")


def _unit(name: str) -> str:
    """Without the header on installing it by hand."""
    text = shipped(name).decode()
    header = f"# Written by kvctl bundle. Put changes in `systemctl edit {name}`: this file gets replaced.\n"
    return header + text[text.index("[Unit]\n") :]


def _follower_unit(archive: Archive, *, encrypted: bool) -> str:
    options = ["--s3-endpoint", archive.s3_endpoint] if archive.s3_endpoint else []
    options += ["--s3-instance-role"] if archive.s3_instance_role else []
    options += ["--encryption-key-file", str(ETC / ARCHIVE / ENCRYPTION_KEY)] if encrypted else []
    text = _unit(FOLLOWER_UNIT).replace("${ARCHIVE_URL}", " ".join([archive.url, *options]))
    if archive.standby:
        text = text.replace("kvctl archive follow", "kvctl standby follow --and-archive")
    if archive.is_directory:
        text = text.replace("[Unit]\n", f"[Unit]\nRequiresMountsFor={archive.url}\n")
        text = text.replace("[Service]\n", f"[Service]\nReadWritePaths={archive.url}\n")
    return text


def _follower_environment(bundle: Bundle, archive: Archive, follower: Files) -> bytes:
    values = {
        "ARCHIVE_URL": archive.url,
        "KVCTL_ENDPOINTS": _endpoints(bundle),
        "KVCTL_CA_FILE": ETC / ARCHIVE / "cluster-ca.crt",
        "KVCTL_TOKEN_FILE": ETC / ARCHIVE / "root-token",
        **({"AWS_SHARED_CREDENTIALS_FILE": ETC / ARCHIVE / AWS_CREDENTIALS} if AWS_CREDENTIALS in follower else {}),
    }
    return "".join(f"{name}={value}\n" for name, value in values.items()).encode() + follower.get("env", b"")
