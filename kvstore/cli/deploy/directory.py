"""Reads and updates the directory of a bundle.

Invariant: the CA, the secrets and the operator's own files are written once, and are never replaced.
Invariant: everything is read and checked before the first write, so a refusal changes nothing.
Invariant: only the owner can read any part of a bundle.
"""

import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from cryptography import x509

from kvstore.backups.backup.encryption import InvalidKeyFile, Keys
from kvstore.base.decoding import decode_text
from kvstore.base.limits import MIB
from kvstore.cli.deploy import contents, node_settings
from kvstore.cli.deploy.contents import ENCRYPTION_KEY, Files, Secrets
from kvstore.cli.deploy.description import (
    ARCHIVE,
    BUNDLE_FILE,
    FOLLOWER_UNIT,
    LOOPBACK_NAMES,
    SECRETS,
    SETTINGS_FILE,
    Bundle,
    Host,
)
from kvstore.cli.server.root_token_file import read_root_tokens
from kvstore.cli.server.secret_file import read_secrets
from kvstore.cli.text_input import read_bounded
from kvstore.server.transport.certificates import KeyPair, Validity, hosts_of, make_ca, make_node, validity_of
from kvstore.system.private_files import create_private, make_private_directory

_CA_KEY = f"{SECRETS}/ca.key"
_GIVEN = (SECRETS, f"{SECRETS}/ca.crt", _CA_KEY)  # what a new bundle's directory may hold
CA_KEY_HINT = f"copy the key to {_CA_KEY}, or if it is lost, rotate the CA as docs/hosts.md describes"
_ASSIGNMENT = re.compile(r"\s*([#;].*|[A-Za-z_][A-Za-z0-9_]*=.*)?")


@dataclass
class Update:
    """The files that a bundle should hold."""

    files: Files = field(default_factory=dict)
    issued: list[str] = field(default_factory=list)  # hosts with a new certificate
    validity: dict[str, Validity] = field(default_factory=dict)  # of each host's certificate
    lockouts: list[str] = field(default_factory=list)  # which clients the new files refuse, or are refused by


class BundleDirectory:
    """Its methods raise ValueError for a file with bad content, and OSError."""

    def __init__(self, path: Path, adopted: Files | None = None) -> None:
        """A new bundle starts with the `adopted` files and any CA in `path`, and makes the secrets that they lack."""
        self.path = path.absolute()
        self.current: Bundle | None = None
        self._new: Files = {}  # what is written once, and does not exist yet
        if (path / BUNDLE_FILE).exists():
            if adopted is not None:
                raise ValueError(f"{path} is a bundle already: adopt the cluster into a new directory")
            self.current = self._parse(BUNDLE_FILE, lambda data: msgspec.json.decode(data, type=Bundle))
        elif path.exists() and {*path.iterdir(), *path.glob(f"{SECRETS}/*")} - {path / name for name in _GIVEN}:
            raise ValueError(f"{path} is neither empty nor a bundle: it has no {BUNDLE_FILE}")
        else:
            self._new = {".gitignore": b"*\n", **(adopted or {})}
            if not (self._has(f"{SECRETS}/ca.crt") or self.has_ca_key):
                ca = make_ca()
                self._new |= {f"{SECRETS}/ca.crt": ca.cert, _CA_KEY: ca.key}
            for name in ("secret", "root-token", "prometheus-token"):
                self._new.setdefault(f"{SECRETS}/{name}", f"kvs_{secrets.token_urlsafe(32)}\n".encode())
        if not (path / SETTINGS_FILE).exists():
            self._new.setdefault(SETTINGS_FILE, node_settings.TEMPLATE.encode())

    @property
    def has_ca_key(self) -> bool:
        return self._has(_CA_KEY)

    def give_follower(self, name: str, source: Path) -> None:
        """Keep a copy of `source` for the follower. An existing key is the only way to read the archive."""
        relative, data = f"{ARCHIVE}/{name}", read_bounded(source, MIB)
        if name == ENCRYPTION_KEY:
            _check_keys(source)
            if self._has(relative) and self._read(relative) != data:
                raise ValueError(f"the archive already has a key; to rotate it, edit {self.path / relative}")
        self._new[relative] = data

    def plan(self, bundle: Bundle, *, renew: bool, days: int) -> Update:
        known = self._secrets()
        settings = self._parse(SETTINGS_FILE, lambda data: node_settings.parse_settings(decode_text(data), bundle))
        follower = self._follower_files() if bundle.archive else {}
        update = Update(self._new | contents.shared_files(bundle, known, self.path))
        for host in bundle.hosts:
            names = [host.address, *bundle.extra_names]
            if renew or (pair := self._certificate(host, names)) is None:
                if not self.has_ca_key:
                    raise FileNotFoundError(f"{host.name} needs a new certificate, so the CA must sign: {CA_KEY_HINT}")
                ca = KeyPair(known.ca, self._read(_CA_KEY))
                pair = make_node(ca, host.name, [*names, *LOOPBACK_NAMES], days=days)
                update.issued.append(host.name)
            update.validity[host.name] = validity_of(pair.cert, known.ca)
            files = contents.host_files(bundle, host, known, pair, settings[host.name], follower)
            with suppress(OSError, ValueError):  # a new host, or a damaged folder
                update.lockouts += [one for one in self._lockouts(host, pair, known) if one not in update.lockouts]
            update.files |= {f"{host.name}/{name}": data for name, data in files.items()}
        update.files[BUNDLE_FILE] = contents.pretty(bundle)  # last, so an interrupted run can be repeated
        return update

    def write(self, bundle: Bundle, update: Update) -> list[str]:
        """Returns the paths that changed."""
        make_private_directory(self.path)
        self.path.chmod(0o700)
        changed = []
        for host in self.current.hosts if self.current else ():
            folder = self.path / host.name
            if all(one.name != host.name for one in bundle.hosts):
                if folder.exists():
                    shutil.rmtree(folder)
                continue
            for path in (folder / FOLLOWER_UNIT, *folder.glob(f"{ARCHIVE}/*")):
                if (name := path.relative_to(self.path).as_posix()) not in update.files and path.is_file():
                    path.unlink()
                    changed.append(name)
        for name, data in update.files.items():
            path = self.path / name
            if not path.exists() or path.read_bytes() != data:
                _replace(path, data)
                changed.append(name)
        return changed

    def _has(self, name: str) -> bool:
        return name in self._new or (self.path / name).exists()

    def _read(self, name: str) -> bytes:
        return self._new[name] if name in self._new else read_bounded(self.path / name, MIB)

    def _parse[T](self, name: str, parse: Callable[[bytes], T]) -> T:
        try:
            return parse(self._read(name))
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{self.path / name}: {error}") from None

    def _secrets(self) -> Secrets:
        folder = self.path / SECRETS
        if self.current is None:
            monitor = self._read(f"{SECRETS}/prometheus-token").decode().strip()
        else:  # the operator edits these to rotate them
            read_secrets(folder / "secret")
            read_root_tokens(folder / "root-token")
            monitor = read_root_tokens(folder / "prometheus-token")[0]
            self._parse(f"{SECRETS}/ca.crt", x509.load_pem_x509_certificates)
        ca, cluster, root_token = (self._read(f"{SECRETS}/{name}") for name in ("ca.crt", "secret", "root-token"))
        return Secrets(ca, cluster, root_token, monitor)

    def _certificate(self, host: Host, names: list[str]) -> KeyPair | None:
        """The host's certificate, if it has one for all of `names`."""
        try:
            pair = KeyPair(self._read(f"{host.name}/node.crt"), self._read(f"{host.name}/node.key"))
            certificate = x509.load_pem_x509_certificate(pair.cert)
            return pair if all(_is_valid_for(certificate, name) for name in names) else None
        except FileNotFoundError, ValueError:
            return None

    def _lockouts(self, host: Host, pair: KeyPair, known: Secrets) -> Iterator[str]:
        """Compares the host's folder with what will replace it."""
        old_cas, cas = map(x509.load_pem_x509_certificates, (self._read(f"{host.name}/ca.crt"), known.ca))
        old, new = map(x509.load_pem_x509_certificate, (self._read(f"{host.name}/node.crt"), pair.cert))
        if new.issuer != old.issuer:
            yield f"clients whose CA file lacks the new CA will not connect; first give them {SECRETS}/ca.crt"
        earlier = [one.address for one in self.current.hosts] if self.current else []  # `bundle` reports a move itself
        if lost := [name for name in hosts_of(old) if name not in earlier and not _is_valid_for(new, name)]:
            yield f"clients will not connect to {host.name} as {', '.join(lost)}; --extra-name keeps a name"
        if {one.subject for one in old_cas} - {one.subject for one in cas}:
            yield f"client certificates will be refused if their CA is the one that has left {SECRETS}/ca.crt"
        old_tokens, tokens = (read_root_tokens(self.path / folder / "root-token") for folder in (host.name, SECRETS))
        if set(old_tokens) - set(tokens):
            yield f"clients will be refused if they use the token that has left {SECRETS}/root-token"

    def _follower_files(self) -> Files:
        folder = self.path / ARCHIVE
        if not self._has(f"{ARCHIVE}/env"):
            self._new[f"{ARCHIVE}/env"] = contents.FOLLOWER_TEMPLATE.encode()
        if (folder / ENCRYPTION_KEY).exists():
            _check_keys(folder / ENCRYPTION_KEY)
        names = {f"{ARCHIVE}/{path.name}" for path in folder.glob("*") if path.is_file()}
        names |= {name for name in self._new if name.startswith(f"{ARCHIVE}/")}
        files = {name.partition("/")[2]: self._read(name) for name in sorted(names)}
        return files | {"env": self._parse(f"{ARCHIVE}/env", _assignments)}


def _is_valid_for(certificate: x509.Certificate, name: str) -> bool:
    return not {name.lower(), f"*.{name.lower().partition('.')[2]}"}.isdisjoint(map(str.lower, hosts_of(certificate)))


def _assignments(data: bytes) -> bytes:
    """systemd skips any other line, so a retention or a credential would silently be missing."""
    lines = decode_text(data).split("\n")
    for number, line in enumerate(lines, 1):
        if not _ASSIGNMENT.fullmatch(line):
            raise ValueError(f"line {number} is not NAME=VALUE")
    return "".join(f"{line}\n" for line in lines if line.strip()[:1] not in "#;").encode()


def _check_keys(path: Path) -> None:
    try:
        Keys.load(str(path))
    except InvalidKeyFile as error:
        raise ValueError(f"{error}. Create a key with: openssl rand -hex 32") from None


def _replace(path: Path, data: bytes) -> None:
    """Unlike `small_files.replace_file`, it needs no POSIX."""
    make_private_directory(path.parent)
    new = path.with_name(f".{path.name}.new")
    with create_private(new) as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)
