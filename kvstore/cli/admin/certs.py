"""kvctl certs: create a CA, node certificates and client certificates. Works offline."""

import re
from collections.abc import Callable
from pathlib import Path

import click

from kvstore.base.limits import MIB
from kvstore.cli.render import print_json, warn
from kvstore.cli.target import Target, kvctl_command
from kvstore.cli.text_input import read_bounded
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.server.transport.certificates import (
    CA_DAYS,
    LEAF_DAYS,
    KeyPair,
    make_ca,
    make_client,
    make_node,
    validity_of,
)

_DAYS = click.IntRange(1, 36_500)
_directory = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default="certs",
    show_default=True,
    help="Directory of the CA and the new files.",
)
_days = click.option("--days", type=_DAYS, default=LEAF_DAYS, show_default=True, help="Validity period.")
_force = click.option("--force", is_flag=True, help="Replace an existing certificate and key.")


@click.group(
    epilog="\b\nExamples:\n  kvctl certs ca\n  kvctl certs node n1 --host 10.0.0.1\n  kvctl certs client billing"
)
def certs() -> None:
    """Create TLS certificates."""


@certs.command(epilog="\b\nExamples:\n  kvctl certs ca --dir certs")
@_directory
@click.option("--days", type=_DAYS, default=CA_DAYS, show_default=True, help="Validity period.")
@kvctl_command
async def ca(target: Target, directory: Path, days: int) -> None:
    """Create a certificate authority: ca.crt and ca.key. Nodes and clients need only ca.crt."""
    _write(target, make_ca(days=days), directory, "ca", force=False)


@certs.command(epilog="\b\nExamples:\n  kvctl certs node n1 --host n1.example.com --host 10.0.0.1")
@click.argument("name")
@click.option(
    "--host",
    "hosts",
    metavar="HOST",
    multiple=True,
    help="DNS name or IP address of the node; repeatable. Include its --advertise host. "
    "[NAME, localhost, 127.0.0.1, ::1]",
)
@_directory
@_days
@_force
@kvctl_command
async def node(target: Target, name: str, hosts: tuple[str, ...], directory: Path, days: int, force: bool) -> None:
    """Create a node certificate: NAME.crt and NAME.key."""
    names = [part.strip() for host in hosts for part in host.split(",")] or [name, "localhost", "127.0.0.1", "::1"]
    _issue(target, directory, name, lambda issuer: make_node(issuer, name, names, days=days), force=force)


@certs.command(epilog="\b\nExamples:\n  kvctl certs client billing --days 90")
@click.argument("name")
@_directory
@_days
@_force
@kvctl_command
async def client(target: Target, name: str, directory: Path, days: int, force: bool) -> None:
    """Create a client certificate for the principal NAME: NAME.crt and NAME.key."""
    _issue(target, directory, name, lambda issuer: make_client(issuer, name, days=days), force=force)


def _issue(target: Target, directory: Path, name: str, make: Callable[[KeyPair], KeyPair], *, force: bool) -> None:
    if name.lower() == "ca" or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}", name):
        message = f"bad name {name!r}: use 1 to 64 letters, digits or ._@-, and not 'ca'"
        raise CommandFailed("INVALID", message, exit_code=failure.USAGE)
    try:
        issuer = KeyPair(read_bounded(directory / "ca.crt", MIB), read_bounded(directory / "ca.key", MIB))
        pair = make(issuer)
    except FileNotFoundError as error:
        hint = "Create a CA with kvctl certs ca, or check --dir."
        raise CommandFailed("NO_CA", failure.describe_os_error(error), hint=hint) from None
    except ValueError as error:
        raise CommandFailed("INVALID", str(error), exit_code=failure.USAGE) from None
    _write(target, pair, directory, name, force=force)
    validity = validity_of(pair.cert, issuer.cert)
    if validity.end.date() < validity.own_end.date():
        warn(
            f"the certificate is valid only until {validity.end:%Y-%m-%d}, when its CA expires; "
            "make a new CA with kvctl certs ca, and change to it as docs/security.md#rotation describes"
        )


def _write(target: Target, pair: KeyPair, directory: Path, name: str, *, force: bool) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    try:
        cert, key = pair.write(directory, name, replace=force)
    except FileExistsError as error:
        hint = "Create a new CA in another --dir." if name == "ca" else "Use --force to replace it."
        raise CommandFailed("EXISTS", f"{error.filename} already exists", hint=hint) from None
    if target.json:
        print_json({"cert": str(cert), "key": str(key)})
    else:
        click.echo(f"wrote {cert} and {key}")
