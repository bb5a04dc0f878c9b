"""A host's folder from a bundle, and its installed copy in /etc/kvstore.

Invariant: a folder is checked as a node would check it, before any of its files is installed.
Invariant: a file is replaced in one step, and only root and its service can ever read it.
"""

import grp
import os
import sysconfig
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
from cryptography import x509

from kvstore.base.errors import StartRefused
from kvstore.base.limits import MIB
from kvstore.base.trust import Trust
from kvstore.cli.deploy import node_settings
from kvstore.cli.deploy.description import (
    ARCHIVE,
    BUNDLE_FILE,
    CLIENT_FILE,
    DATA,
    ETC,
    FOLLOWER_UNIT,
    HOST_FILE,
    NODE_UNIT,
    PROGRAMS,
    HostRecord,
)
from kvstore.cli.deploy.systemd import UNITS, InstallFailed
from kvstore.cli.server.secret_file import read_secrets
from kvstore.cli.server.settings import ServeSettings, read_file, resolve
from kvstore.cli.text_input import read_bounded
from kvstore.server.config.node import split_address
from kvstore.server.transport.tls import NodeTls, trust_of
from kvstore.storage.small_files import replace_file

INSTALLED = Path(ETC)
SCRIPTS = Path(sysconfig.get_path("scripts"))
NODE_TOML = INSTALLED / "node.toml"

Files = dict[Path, bytes]  # by installed path
Changes = dict[Path, bytes | None]  # None deletes the file


def read_record(folder: Path) -> HostRecord:
    try:
        return msgspec.json.decode(read_bounded(folder / HOST_FILE, MIB), type=HostRecord)
    except (ValueError, RecursionError) as error:
        raise InstallFailed(f"{folder / HOST_FILE} is damaged, or from a later release: {error}") from None


def trust_in(folder: Path) -> Trust:
    """What a node with these files reports. Raises ValueError or OSError."""
    chain, bundle = (
        x509.load_pem_x509_certificates(read_bounded(folder / name, MIB)) for name in ("node.crt", "ca.crt")
    )
    return trust_of(chain, bundle).with_secrets(read_secrets(folder / "secret"))


def installed_record() -> HostRecord | None:
    for unit in (NODE_UNIT, FOLLOWER_UNIT):
        if (UNITS / unit).is_char_device():
            raise InstallFailed(f"{unit} is masked: run systemctl unmask {unit}")
    return read_record(INSTALLED) if (INSTALLED / HOST_FILE).exists() else None


def is_set_up_by_hand() -> bool:
    return not (INSTALLED / HOST_FILE).exists() and (NODE_TOML.exists() or (UNITS / NODE_UNIT).exists())


def installed_listen(record: HostRecord) -> str:
    """Where the installed node listens. A damaged file must be replaceable, so it gives the default."""
    try:
        listen = str(read_file(NODE_TOML)["listen"])
        split_address(listen)
    except StartRefused, KeyError:
        return node_settings.listen(record.host)
    return listen


@dataclass(frozen=True, slots=True)
class HostFolder:
    path: Path
    record: HostRecord
    settings: ServeSettings  # with the paths of this folder's files
    live: Files  # a running node reloads these, or does not read them
    fixed: Files  # it needs a restart for these
    follower: Files

    @classmethod
    def read(cls, path: Path) -> HostFolder:
        """Raises InstallFailed or OSError."""
        if not (path / HOST_FILE).exists():
            inside = "; name the folder of one host inside it" if (path / BUNDLE_FILE).exists() else ""
            raise InstallFailed(f"{path} is not a host's folder from kvctl bundle{inside}")
        record = read_record(path)

        def load(*names: str) -> Files:
            files = {}
            for name in names:
                data = read_bounded(path / name, MIB)
                if name in (NODE_UNIT, FOLLOWER_UNIT):
                    files[UNITS / name] = data.replace(PROGRAMS.encode(), os.fsencode(SCRIPTS))
                else:
                    files[INSTALLED / name] = data
            return files

        extra = sorted(f"{ARCHIVE}/{one.name}" for one in path.glob(f"{ARCHIVE}/*") if one.is_file())
        try:
            live, fixed = load(CLIENT_FILE, *node_settings.FILES.values()), load("node.toml", NODE_UNIT, HOST_FILE)
            follower = load(f"{ARCHIVE}/env", *extra, FOLLOWER_UNIT) if record.archive else {}
            files = {setting: str(path / name) for setting, name in node_settings.FILES.items()}
            settings = resolve(flags={"data": str(DATA), **files}, variables={}, config_file=path / "node.toml")
            NodeTls(path / "node.crt", path / "node.key", path / "ca.crt", host=record.host.address)
        except (StartRefused, ValueError) as error:
            raise InstallFailed(f"a node would refuse the files in {path}: {error}") from None
        return cls(path, record, settings, live, fixed, follower)

    def for_moved_host(self) -> HostFolder:
        """A node refuses a certificate that lacks its address, so the two must change together."""
        pair = {path: self.live[path] for path in (INSTALLED / "node.crt", INSTALLED / "node.key")}
        live = {path: data for path, data in self.live.items() if path not in pair}
        return replace(self, live=live, fixed=self.fixed | pair)

    def needs_restart(self, started: float) -> bool:
        """Whether a node that started at this Unix time runs with other settings."""
        for path, data in self.fixed.items():
            old = path.read_bytes() if path.exists() else b""
            if path == NODE_TOML and _settings(old) != _settings(data):
                return True
            if path.name == NODE_UNIT and old != data:
                return True
        return any(path.stat().st_mtime > started for path in (NODE_TOML, UNITS / NODE_UNIT))


def _settings(data: bytes) -> object:
    """Without the initial members, which only a node with an empty directory needs."""
    try:
        return tomllib.loads(data.decode()) | {node_settings.MEMBERS: None}
    except ValueError:
        return data


def write_files(files: Mapping[Path, bytes | None], group: str, *, keep_times: bool = False) -> Changes:
    """Returns the changes that undo it."""
    group_id = grp.getgrnam(group).gr_gid
    undo: Changes = {}
    for path, data in files.items():
        owner, mode = (0, 0o644) if path.parent == UNITS else (group_id, 0o640)
        if path.parent != UNITS:
            path.parent.mkdir(exist_ok=True)
            path.parent.chmod(0o755)
        before, old = (path.stat(), path.read_bytes()) if path.exists() else (None, None)
        if old != data:
            undo[path] = old
        if data is None:
            path.unlink(missing_ok=True)
        elif old == data:
            os.chown(path, 0, owner)
            path.chmod(mode)
        else:
            replace_file(path, data, mode=mode, group=owner)
            if keep_times and before is not None:
                os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    return undo
