"""A copy of a host's /etc/kvstore, as `kvctl bundle --adopt` reads it. A bundle or an operator wrote the original.

Invariant: only files inside the copy are read, whatever paths its settings name.
"""

import shlex
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import msgspec
from msgspec.structs import replace

from kvstore.base.decoding import decode_text
from kvstore.base.errors import StartRefused
from kvstore.base.limits import MIB
from kvstore.cli.deploy import node_settings
from kvstore.cli.deploy.contents import AWS_CREDENTIALS, Files
from kvstore.cli.deploy.description import ARCHIVE, DATA, ETC, FOLLOWER_UNIT, HOST_FILE, Archive, Host, HostRecord
from kvstore.cli.server.settings import ServeSettings, read_file, resolve
from kvstore.cli.text_input import read_bounded

_UNIT_ARCHIVE = "/var/lib/kvstore-archive"  # the unit's default ARCHIVE_URL
_UNIT_0_4_FILES = f"/run/credentials/{FOLLOWER_UNIT}/{ARCHIVE}_"  # where that unit offers the files of archive/
_DERIVED_FILES = ("cluster-ca.crt", "root-token")
_DERIVED_VARIABLES = {
    "ARCHIVE_URL",
    *(f"KVCTL_{name}" for name in ("ENDPOINTS", "CA_FILE", "TOKEN", "TOKEN_FILE", "CERT_FILE", "KEY_FILE")),
}


@dataclass(frozen=True, slots=True)
class HostCopy:
    path: Path
    host: Host
    settings: ServeSettings
    bundle_id: str | None  # None if the host was set up by hand
    archive: Archive | None  # if it runs the follower
    follower: Files  # the content for the bundle's archive/

    @classmethod
    def read(cls, path: Path) -> HostCopy:
        """Raises ValueError or OSError."""
        try:
            return cls._read(path)
        except (StartRefused, ValueError, RecursionError) as error:
            raise ValueError(f"{path}: {error}") from None

    @classmethod
    def _read(cls, path: Path) -> HostCopy:
        if not (path / "node.toml").exists():
            raise ValueError(f"it has no node.toml, so it is not a copy of a host's {ETC}")
        named = read_file(path / "node.toml")
        if (path / "secret").exists():  # the units pass it as a flag
            named["cluster-secret-file"] = str(ETC / "secret")
        files = {name: str(_locate(path, name, named[name])) for name in node_settings.FILES if name in named}
        flags = {"data": str(DATA), "insecure": True, **files}  # the node runs already, whatever protections it lacks
        settings = resolve(flags=flags, variables={}, config_file=path / "node.toml")
        config = settings.config
        labels = {name: value for name, value in config.labels.items() if (name, value) != ("host", config.name)}
        host = replace(Host.parse(f"{config.name}={config.advertise_address}"), labels=labels)
        record = None
        if (path / HOST_FILE).exists():
            record = msgspec.json.decode(read_bounded(path / HOST_FILE, MIB), type=HostRecord)
        url, follower = None, Files()
        if record.archive if record else (path / ARCHIVE).exists():
            url, follower = _read_follower(path / ARCHIVE)
        if record is not None:
            return cls(path, host, settings, record.bundle, record.archive, follower)
        return cls(path, host, settings, None, Archive(url=url, host=host.name) if url else None, follower)

    def file(self, setting: str) -> bytes | None:
        """The content of the file that the setting names, if it is set."""
        path = self.settings.values.get(setting)
        return None if path is None else read_bounded(Path(path), MIB)


def _locate(copy: Path, setting: str, value: object) -> Path:
    """A file from outside /etc/kvstore is looked for by its name."""
    original = PurePosixPath(str(value))
    is_inside = original.is_relative_to(ETC) and ".." not in original.parts
    path = copy / (original.relative_to(ETC) if is_inside else original.name)
    if not path.is_file():
        raise ValueError(f"{setting} is {original}: copy that file from the host to {path}")
    return path


def _read_follower(folder: Path) -> tuple[str, Files]:
    """The archive's URL, and the follower's files without what a bundle derives."""
    files = {one.name: read_bounded(one, MIB) for one in folder.iterdir() if one.is_file()}
    text = decode_text(read_bounded(folder / "env", MIB)).replace(_UNIT_0_4_FILES, f"{ETC / ARCHIVE}/")
    url, kept = _UNIT_ARCHIVE, []
    for line in text.splitlines():
        name, _, value = line.strip().partition("=")
        if name == "ARCHIVE_URL":
            url = " ".join(shlex.split(value)).rstrip("/")
        if name not in _DERIVED_VARIABLES and line != f"AWS_SHARED_CREDENTIALS_FILE={ETC / ARCHIVE / AWS_CREDENTIALS}":
            kept.append(f"{line}\n")
    files["env"] = "".join(kept).encode()
    return url, {name: data for name, data in files.items() if name not in _DERIVED_FILES}
