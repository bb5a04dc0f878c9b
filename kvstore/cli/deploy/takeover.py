"""Prepares `kvstore install` to take over a node that was set up by hand.

Invariant: a folder takes over a node only if it would start the same node: with its data, name, address and secrets,
           and with each of its settings. They are read from the process, because its flags and variables count too.
"""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import click
from cryptography import x509

from kvstore.base.errors import StartRefused
from kvstore.base.limits import MIB
from kvstore.cli.deploy import node_settings
from kvstore.cli.deploy.description import ARCHIVE, DATA, FOLLOWER_UNIT, NODE_UNIT, SETTINGS_FILE
from kvstore.cli.deploy.host_folder import INSTALLED, NODE_TOML, HostFolder
from kvstore.cli.deploy.local_host import LocalHost
from kvstore.cli.deploy.systemd import UNITS, InstallFailed, mount_points
from kvstore.cli.server.serve import serve
from kvstore.cli.server.settings import ServeSettings, resolve
from kvstore.cli.text_input import read_bounded
from kvstore.server.meta.policy import derive_secrets

KEPT = INSTALLED / "by-hand"
_REFUSAL = "nothing was changed: this machine has a node that was set up by hand, and"


def check_same_node(source: HostFolder, pid: int) -> LocalHost:
    """The node that `pid` runs, with the folder's credentials. Raises InstallFailed."""
    if not pid:
        raise InstallFailed(f"{_REFUSAL} {NODE_UNIT} does not run: start it, so that its settings can be compared")
    running = _settings_of(pid)
    if different := list(_differences(running, source.settings)):
        raise InstallFailed(
            f"{_REFUSAL} the folder has another {', '.join(different)}",
            f"kvctl bundle --adopt makes the folders of a running cluster from its hosts' {INSTALLED}",
        )
    if lost := sorted(running.values.keys() - source.settings.values.keys() - node_settings.DECIDED):
        raise InstallFailed(f"{_REFUSAL} the folder lacks its {', '.join(lost)}: add that to {SETTINGS_FILE}")
    if not source.follower and any(path.exists() for path in (INSTALLED / ARCHIVE, UNITS / FOLLOWER_UNIT)):
        raise InstallFailed(
            f"{_REFUSAL} the folder lacks its archive's follower",
            f"if that is no longer wanted, move {INSTALLED / ARCHIVE} away, and disable and delete {FOLLOWER_UNIT}",
        )
    _check_data(running.config.data.resolve())
    return LocalHost(source.record, running.config.listen, files=source.path, tls=running.config.tls_cert is not None)


def keep_files(source: HostFolder) -> None:
    """Copy the settings and units to KEPT, unless an interrupted takeover has already replaced them."""
    if NODE_TOML.exists() and NODE_TOML.read_bytes() == source.fixed[NODE_TOML]:
        return
    shutil.rmtree(KEPT, ignore_errors=True)
    KEPT.mkdir(0o700, parents=True)
    shutil.copytree(INSTALLED, KEPT / "etc", symlinks=True, ignore=shutil.ignore_patterns(KEPT.name))
    for unit in (UNITS / NODE_UNIT, UNITS / FOLLOWER_UNIT):
        if unit.exists():
            shutil.copy(unit, KEPT)


def protect_files(group: str) -> None:
    """An installation opens the directory to all users. Files that only its mode has hidden go to the node's group."""
    if not INSTALLED.stat().st_mode & 0o001:
        for path in INSTALLED.iterdir():
            if not path.is_symlink() and (mode := path.stat().st_mode) & 0o007:
                shutil.chown(path, group=group)
                path.chmod(mode & 0o700 | (mode & 0o005) << 3)


def _settings_of(pid: int) -> ServeSettings:
    arguments, environment = (
        os.fsdecode(Path(f"/proc/{pid}/{name}").read_bytes()).split("\0")[:-1] for name in ("cmdline", "environ")
    )
    if "serve" not in arguments:
        raise InstallFailed(f"{_REFUSAL} the main process of {NODE_UNIT} is not kvstore serve")
    try:
        flags = serve.make_context("serve", arguments[arguments.index("serve") + 1 :]).params
        flags["insecure"] = True  # it runs already, whatever protections it lacks
        return resolve(
            config_file=flags.pop("config_file"),
            flags={name.replace("_", "-"): value for name, value in flags.items()},
            variables=dict(one.partition("=")[::2] for one in environment),
        )
    except (StartRefused, click.ClickException) as error:
        raise InstallFailed(f"{_REFUSAL} its settings cannot be read: {error}") from None


def _differences(running: ServeSettings, folder: ServeSettings) -> Iterator[str]:
    old, new = running.config, folder.config
    if old.name != new.name:
        yield "name"
    if old.advertise_address.lower() != new.advertise_address:
        yield "address"
    if running.processes != folder.processes:
        yield "number of processes"
    if (old.cluster_secrets or derive_secrets(old.root_tokens)) not in ((), new.cluster_secrets):
        yield "cluster secret"
    if old.root_tokens not in ((), new.root_tokens):
        yield "root token"
    if old.tls_ca and new.tls_ca and _certificates(old.tls_ca) != _certificates(new.tls_ca):
        yield "CA"


def _certificates(path: Path) -> set[x509.Certificate]:
    return set(x509.load_pem_x509_certificates(read_bounded(path, MIB)))


def _check_data(data: Path) -> None:
    """Under DynamicUser=, DATA is a link into /var/lib/private, and systemd moves the directory back by renaming it."""
    if data != Path(DATA).resolve():
        raise InstallFailed(
            f"{_REFUSAL} its data is in {data}",
            f"stop it, move or mount that on {DATA}, and start it with --data {DATA}",
        )
    private = Path(DATA.parent / "private")
    for mount in mount_points():
        if mount.is_relative_to(private) and data.is_relative_to(mount):
            raise InstallFailed(
                f"{_REFUSAL} its data is on the volume at {mount}",
                f"first change to the current unit, with the volume on {DATA}, as docs/upgrades.md describes for 0.4",
            )
