"""kvctl bundle: write or update the files of a secure cluster. Only --adopt connects to it.

Invariant: an option that is left out keeps the bundle's value, so any run can be repeated.
"""

import secrets
import shlex
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import click
import msgspec
from msgspec.structs import asdict, replace

from kvstore.base.text import visible
from kvstore.cli.deploy.adoption import adopt
from kvstore.cli.deploy.contents import AWS_CREDENTIALS, ENCRYPTION_KEY
from kvstore.cli.deploy.description import ARCHIVE, CLIENT_FILE, ETC, PROMETHEUS, Archive, Bundle, Host, ip_of
from kvstore.cli.deploy.directory import CA_KEY_HINT, BundleDirectory, Update
from kvstore.cli.deploy.host_copy import HostCopy
from kvstore.cli.render import note, print_json, warn
from kvstore.cli.target import OPERATION_SECONDS, Target, kvctl_command
from kvstore.remote import failure
from kvstore.remote.failure import CommandFailed
from kvstore.server.transport.certificates import LEAF_DAYS

RENEW_WITHIN = timedelta(days=30)
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command(
    epilog="\b\nExamples:\n"
    "  kvctl bundle cluster --host n1=10.0.0.1,zone=a --host n2=10.0.0.2,zone=b --host n3=10.0.0.3,zone=c\n"
    "  kvctl bundle cluster --host n4=10.0.0.4,zone=b --remove n2\n"
    "  kvctl bundle cluster --renew\n"
    "  kvctl bundle cluster --adopt copies/n1 copies/n2 copies/n3"
)
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
@click.argument("copies", metavar="[COPY]...", nargs=-1, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--adopt", "adopting", is_flag=True, help=f"Start from a running cluster, given a COPY of each host's {ETC}."
)
@click.option(
    "--host",
    "hosts",
    type=Host.parse,
    multiple=True,
    metavar="NAME=ADDRESS[:PORT][,zone=Z]",
    help="Add a host, or change one. Repeatable. [port: 7001]",
)
@click.option("--remove", multiple=True, metavar="NAME", help="Drop a host that has left the cluster. Repeatable.")
@click.option("--processes", type=int, metavar="N", help="Nodes on each host, with consecutive ports. [1]")
@click.option("--etcd/--no-etcd", default=None, help="Serve the etcd API on port 2379. [no]")
@click.option("--extra-name", multiple=True, metavar="HOST", help="A further name in all certificates. Repeatable.")
@click.option("--renew", is_flag=True, help="Issue new certificates for all hosts.")
@click.option("--days", type=click.IntRange(1, 36_500), default=LEAF_DAYS, help="Validity of new certificates. [365]")
@click.option("--archive", metavar="URL", help="Back up continuously to s3://BUCKET/PREFIX or a directory; or `none`.")
@click.option("--standby-of", metavar="URL", help="Like --archive, but an empty or demoted cluster is its standby.")
@click.option("--archive-host", metavar="NAME", help="The host that runs the archive's follower. [the last one]")
@click.option("--s3-endpoint", metavar="URL", help="The archive's server, if it is not Amazon S3.")
@click.option("--s3-instance-role/--no-s3-instance-role", default=None, help="Use the cloud's metadata service. [no]")
@click.option("--s3-credentials-file", type=_FILE, help="An AWS credentials file for the follower.")
@click.option("--encryption-key-file", type=_FILE, help="Encrypt the archive with this key.")
@kvctl_command
async def bundle(
    target: Target, directory: Path, copies: tuple[Path, ...], adopting: bool, renew: bool, days: int, **options: Any
) -> None:
    """Write the files for a secure cluster.

    DIR gets a CA and the secrets, one folder for each host, an environment file for kvctl, and the configuration for
    Prometheus. Copy each host's folder to its machine, and run `kvstore install` on it there. A CA that is
    already in DIR/secrets, as ca.crt and ca.key, is used.

    Run the command again to change the bundle. Options that you leave out keep their values, and the secrets stay.
    """
    if copies and not adopting:
        raise click.UsageError(f"unexpected argument {visible(str(copies[0]))}: only --adopt takes more than DIR")
    seconds, allow_http = target.timeout or OPERATION_SECONDS, target.addresses[0].startswith("http://")
    try:
        adopted = await adopt(_read_copies(copies), seconds=seconds, allow_http=allow_http) if adopting else None
        stored = BundleDirectory(directory, adopted.files if adopted else None)
        before = adopted.bundle if adopted else stored.current
        described = _describe(before, **options)
        for name, option in ((AWS_CREDENTIALS, "s3_credentials_file"), (ENCRYPTION_KEY, "encryption_key_file")):
            if options[option] is not None:
                stored.give_follower(name, options[option])
        update = stored.plan(described, renew=renew, days=days)
    except ValueError as error:
        raise CommandFailed("INVALID", str(error), exit_code=failure.USAGE) from None
    except OSError as error:
        raise CommandFailed("IO_ERROR", failure.describe_os_error(error), hint="nothing was changed") from None
    changed = {name.partition("/")[0] for name in stored.write(described, update)}
    for warning in (*_warnings(described, update), *_losses(before, described), *update.lockouts):
        warn(warning)
    for warning in adopted.warnings if adopted else ():
        warn(warning)
    if adopted and not stored.has_ca_key:
        warn(f"hosts do not have the CA's key, which renewals and new hosts need: {CA_KEY_HINT}")
    hosts = [host.name for host in described.hosts if host.name in changed]
    if target.json:
        expiry = {name: f"{one.end:%Y-%m-%dT%H:%M:%SZ}" for name, one in update.validity.items()}
        print_json({"directory": str(stored.path), "changed": hosts, "issued": update.issued, "expires": expiry})
        return
    verb = "created" if stored.current is None else "updated" if changed else "no change in"
    click.echo(visible(f"{verb} {directory}"))
    click.echo(f"the certificates are valid until {min(one.end for one in update.validity.values()):%Y-%m-%d}")
    for name in hosts:
        click.echo(visible(f"copy {directory / name} to {name}, and run there as root: kvstore install {name}"))
    if PROMETHEUS in changed:
        click.echo(visible(f"copy {directory / PROMETHEUS} to Prometheus"))
    if stored.current is None:
        click.echo(visible(f"then check the cluster: . {shlex.quote(str(directory / CLIENT_FILE))} && kvctl doctor"))


def _read_copies(paths: tuple[Path, ...]) -> list[HostCopy]:
    """Without copies, this machine's own settings serve as one."""
    if not paths and not Path(ETC).exists():
        raise ValueError(f"--adopt needs a copy of each host's {ETC}, as in: scp -r root@HOST:{ETC} COPY")
    return [HostCopy.read(path) for path in paths or [Path(ETC)]]


def _describe(
    current: Bundle | None,
    *,
    hosts: tuple[Host, ...],
    remove: tuple[str, ...],
    processes: int | None,
    etcd: bool | None,
    extra_name: tuple[str, ...],
    **archive_options: Any,
) -> Bundle:
    """The bundle with the options applied. Raises ValueError."""
    fields: dict[str, Any] = asdict(current) if current else {"id": secrets.token_hex(8), "hosts": ()}
    by_name = {host.name: host for host in fields["hosts"]}
    for name, count in Counter([*(host.name for host in hosts), *remove]).items():
        if count > 1:
            raise ValueError(f"the host {name} is given twice")
    for name in remove:
        if by_name.pop(name, None) is None:
            note(visible(f"the bundle has no host {name!r}"))
    for host in hosts:  # a new address must not cost a host its zone
        labels = by_name[host.name].labels if host.name in by_name else {}
        by_name[host.name] = replace(host, labels=labels | host.labels)
    names = [str(ip_of(name) or name.lower()) for name in (*fields.get("extra_names", ()), *extra_name)]
    fields |= {"hosts": tuple(by_name.values()), "extra_names": tuple(dict.fromkeys(names))}
    fields |= {name: value for name, value in (("processes", processes), ("etcd", etcd)) if value is not None}
    fields["archive"] = _archive(fields.get("archive"), list(by_name), **archive_options)
    if current is None and archive_options["standby_of"]:  # otherwise it would hide the active site's credential
        fields["monitor"] = f"prometheus-{fields['id']}"
    return Bundle(**fields)


def _archive(
    current: Archive | None, hosts: list[str], *, archive: str | None, standby_of: str | None, **options: Any
) -> Archive | None:
    if standby_of is not None and (archive not in (None, standby_of) or standby_of == "none"):
        raise ValueError("--standby-of takes the archive's URL, in place of --archive")
    archive = standby_of or archive
    given = {name: value for name, value in options.items() if value is not None}
    if archive == "none" or (archive is None and current is None):
        if given:
            raise ValueError(f"--{min(given).replace('_', '-')} needs --archive URL")
        return None
    # The last host is installed last, when there is a cluster to check its follower against.
    fields: dict[str, Any] = asdict(current) if current else {"host": hosts[-1] if hosts else ""}
    if archive is not None:
        fields |= {"url": archive.rstrip("/"), "standby": bool(standby_of) or msgspec.UNSET}
        if archive.startswith("/"):
            fields |= {"s3_endpoint": "", "s3_instance_role": False}
    if "archive_host" in given:
        fields["host"] = given["archive_host"]
    elif fields["host"] not in hosts and hosts and not fields["url"].startswith("/"):  # a directory does not move
        fields["host"] = hosts[-1]
    return Archive(**fields | {name: given[name] for name in ("s3_endpoint", "s3_instance_role") if name in given})


def _expiry_warnings(update: Update) -> Iterator[str]:
    first = min(update.validity.values(), key=lambda one: one.end)
    is_soon = first.end < datetime.now(UTC) + RENEW_WITHIN
    if first.end == first.ca_end and (is_soon or first.end.date() < first.own_end.date()):
        yield (
            f"the CA is valid only until {first.end:%Y-%m-%d}, and --renew cannot extend that; "
            "make a new one with kvctl certs ca, and rotate the CA as docs/hosts.md describes"
        )
    elif is_soon:
        yield f"a certificate is valid only until {first.end:%Y-%m-%d}; --renew issues new ones"
    if orphans := [name for name, one in update.validity.items() if one.ca_end is None]:
        yield f"the certificate of {', '.join(orphans)} will not work: ca.crt lacks its CA; --renew issues new ones"


def _losses(old: Bundle | None, new: Bundle) -> Iterator[str]:
    """What the change takes away, or only seems to."""
    if old is None:
        return
    hosts = {host.name: host for host in new.hosts}
    for host in old.hosts:
        if (now := hosts.get(host.name)) is None:
            yield f"{host.name}'s copies of the secrets stay valid until you rotate them, even after kvctl node remove"
        elif now.at(now.port) != host.at(host.port):
            yield f"clients will no longer reach {host.name} at {host.at(host.port)}"
    if old.etcd and not new.etcd:
        yield "etcd clients will no longer be served"
    if new.processes < old.processes:
        yield f"hosts will refuse to start until you drain and remove their nodes beyond the first {new.processes}"
    if old.archive and old.archive.standby and not (new.archive and new.archive.standby):
        yield "if the cluster is a standby, it will apply no more cuts; --standby-of keeps that"
    if old.archive and not (new.archive and new.archive.url == old.archive.url):
        url = old.archive.url
        moved = f"the archive at {url} will get no more cuts, and the new one cannot restore earlier times; "
        unpair = f"if the cluster has had a standby, run kvctl standby unpair {url}, or a restart can close it"
        yield moved + unpair if new.archive else unpair


def _warnings(bundle: Bundle, update: Update) -> Iterator[str]:
    zones = Counter(host.labels.get("zone") for host in bundle.hosts)
    if len(bundle.hosts) < 3:
        yield "with fewer than three hosts, the cluster stops when one fails"
    elif None in zones and len(zones) > 1:
        yield "only some hosts have a zone"
    elif len(zones) == 2:
        yield "with only two zones, the cluster can stop when one fails"
    yield from _expiry_warnings(update)
    if (archive := bundle.archive) is None:
        yield "the cluster has no backup; --archive URL adds one"
    elif archive.is_directory:
        yield f"the archive is lost with {archive.host}, unless {archive.url} is on another machine's volume"
    elif not archive.s3_instance_role:
        environment = update.files[f"{archive.host}/{ARCHIVE}/env"]
        sources = (b"AWS_SHARED", b"AWS_ACCESS", b"AWS_CONFIG", b"AWS_WEB", b"--s3-instance-role")
        if not any(name in environment for name in sources):
            yield "the follower has no credentials for the bucket: use --s3-credentials-file or --s3-instance-role"
