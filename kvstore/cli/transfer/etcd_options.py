"""The options of `kvctl import --from-etcd`."""

import os
import ssl
from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import click

from kvstore.base.decoding import decode_text
from kvstore.base.limits import KIB
from kvstore.base.loopback import is_loopback_address
from kvstore.cli.keys.data import KEY
from kvstore.cli.target import parse_endpoints
from kvstore.cli.text_input import read_bounded
from kvstore.wire.trust import client_context


@dataclass(frozen=True, kw_only=True)
class EtcdOptions:
    """Its methods raise click.UsageError."""

    from_etcd: str
    etcd_user: str | None = None
    etcd_password_file: str | None = None
    etcd_ca_file: str | None = None
    etcd_cert_file: str | None = None
    etcd_key_file: str | None = None

    @classmethod
    def take(cls, flags: dict[str, Any]) -> EtcdOptions | None:
        """Remove these options from the command's flags."""
        given = {one.name: value for one in fields(cls) if (value := flags.pop(one.name))}
        if given and "from_etcd" not in given:
            raise click.UsageError(f"--{next(iter(given)).replace('_', '-')} needs --from-etcd")
        return cls(**given) if given else None

    @property
    def url(self) -> str:
        tls = self.etcd_ca_file or self.etcd_cert_file or self.etcd_key_file
        if tls and self.from_etcd.startswith("http://"):
            raise click.UsageError("TLS files need an https:// URL in --from-etcd")
        if "://" in self.from_etcd:
            return self.from_etcd
        protects_password = self.etcd_user and not is_loopback_address(self.from_etcd)
        return f"{'https' if tls or protects_password else 'http'}://{self.from_etcd}"

    def ssl_context(self) -> ssl.SSLContext | None:
        if self.url.startswith("http://"):
            return None
        if self.etcd_key_file and not self.etcd_cert_file:
            raise click.UsageError("--etcd-key-file needs --etcd-cert-file")
        try:
            context = client_context(self.etcd_ca_file)
            if self.etcd_cert_file:
                context.load_cert_chain(self.etcd_cert_file, self.etcd_key_file, password="")
        except OSError as error:
            raise click.UsageError(
                f"the TLS files for etcd must be unencrypted PEM files that match: {error}"
            ) from None
        return context

    def login(self) -> dict[str, str] | None:
        if not self.etcd_user:
            if self.etcd_password_file:
                raise click.UsageError("--etcd-password-file needs --etcd-user")
            return None
        password = os.environ.get("KVCTL_ETCD_PASSWORD")
        if self.etcd_password_file:
            try:
                password = decode_text(read_bounded(Path(self.etcd_password_file), 4 * KIB)).rstrip("\n")
            except (OSError, ValueError) as error:
                raise click.UsageError(f"cannot read {self.etcd_password_file}: {error}") from None
        if not password:
            raise click.UsageError("--etcd-user needs a password in --etcd-password-file or KVCTL_ETCD_PASSWORD")
        return {"name": self.etcd_user, "password": password}


def _endpoint(_context: click.Context, _parameter: click.Parameter, text: str | None) -> str | None:
    if text is not None and ("@" in text or "," in text):
        raise click.BadParameter("give one member's URL, without a user or password")
    return None if text is None else parse_endpoints(text)[0]


def etcd_options(function: Callable[..., Any]) -> Callable[..., Any]:
    file = click.Path(exists=True, dir_okay=False)
    options = (
        click.option("--from-etcd", metavar="URL", callback=_endpoint, help="Copy a live etcd instead of a file."),
        click.option("--prefix", type=KEY, metavar="TEXT", help="Copy only etcd's keys with this prefix."),
        click.option("--resume", is_flag=True, help="Continue an interrupted import from etcd."),
        click.option("--allow-stale", is_flag=True, help="Accept a copy that may lack etcd's latest writes."),
        click.option("--etcd-user", metavar="NAME", help="The etcd user. Turns TLS on beyond loopback."),
        click.option("--etcd-password-file", type=file, help="That user's password. [KVCTL_ETCD_PASSWORD]"),
        click.option("--etcd-ca-file", type=file, help="CA certificate that verifies etcd."),
        click.option("--etcd-cert-file", type=file, help="Client certificate for etcd."),
        click.option("--etcd-key-file", type=file, help="Private key of that certificate."),
    )
    for decorate in reversed(options):
        function = decorate(function)
    return function
