"""`kvctl lease`: grants, renews, inspects and revokes leases."""

import asyncio
import math
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.errors import KVError, Retry
from kvstore.base.text import duration_text
from kvstore.cli.durations import parse_ttl
from kvstore.cli.keys.data import parse_lease_id, reading
from kvstore.cli.records import field, readable
from kvstore.cli.render import print_json, print_table, warn
from kvstore.cli.target import Target, kvctl_command

if TYPE_CHECKING:
    from kvstore.client import LeaseInfo

RETRY_SECONDS = 0.1
id_argument = click.argument("lease_id", metavar="ID", type=parse_lease_id)


@click.group(
    epilog="\b\nExample:\n  id=$(kvctl lease grant 30s)\n  kvctl put workers/1 ready --lease $id\n"
    "  kvctl lease keep-alive $id"
)
def lease() -> None:
    """Grant, renew, inspect and revoke leases.

    The keys that are attached to a lease are deleted when it expires or is revoked.
    """


@lease.command()
@click.argument("ttl", metavar="TIME", type=parse_ttl)
@kvctl_command
async def grant(target: Target, ttl: float) -> None:
    """Grant a lease and print its id.

    It expires TIME, such as 30s or 5m, after its last renewal.
    """
    async with target.client() as client:
        lease_id = await client.grant_lease(ttl)
    _print(target, {"id": lease_id, "ttl": ttl}, str(lease_id))


@lease.command()
@id_argument
@kvctl_command
async def renew(target: Target, lease_id: int) -> None:
    """Restart a lease's TTL once. Exits with 3 if the lease has ended."""
    async with target.client() as client:
        ttl = await client.renew_lease(lease_id)
    _print(target, {"id": lease_id, "ttl": ttl}, f"expires in {_time(ttl)}")


@lease.command("keep-alive")
@id_argument
@kvctl_command
async def keep_alive(target: Target, lease_id: int) -> None:
    """Renew a lease until Ctrl-C, which leaves it to expire.

    Keeps trying through outages, and exits with 3 once the lease has ended. To stop work before a lease can expire,
    use kvctl lock.
    """
    now = asyncio.get_running_loop().time
    async with target.client() as client:
        sent, failing = now(), False
        ttl = await client.renew_lease(lease_id)
        _print(target, {"id": lease_id, "ttl": ttl}, f"renewing lease {lease_id}; press Ctrl-C to stop")
        while True:
            await asyncio.sleep(RETRY_SECONDS if failing else sent + ttl / 3 - now())
            sent = now()
            try:
                await client.renew_lease(lease_id)
                failing = False
            except KVError as error:
                if error.definite and error.info.retry is Retry.NEVER:
                    raise
                if not failing and not target.json:
                    warn(f"cannot renew the lease ({error.code.name}); still trying")
                failing = True


@lease.command()
@id_argument
@kvctl_command
async def show(target: Target, lease_id: int) -> None:
    """Print a lease and its keys. Exits with 3 if the lease has ended."""
    async with target.client() as client:
        info = await reading(client.lease_info(lease_id, keys=True))
    if target.json:
        print_json({**_fields(info), "keys": [field("key", key) for key in info.keys]})
    else:
        _print_leases([info])
        click.echo("\n".join(["", "KEYS" if info.keys else "no keys", *map(readable, info.keys)]))


@lease.command("list")
@kvctl_command
async def list_leases(target: Target) -> None:
    """List the leases of the keyspace that you may use."""
    async with target.client() as client:
        leases = await reading(client.leases())
    if target.json:
        print_json({"leases": list(map(_fields, leases))})
    else:
        _print_leases(leases)


@lease.command()
@id_argument
@kvctl_command
async def revoke(target: Target, lease_id: int) -> None:
    """End a lease and delete its keys. Succeeds even if it has already ended."""
    async with target.client() as client:
        revoked = await client.revoke_lease(lease_id)
    _print(target, {"id": lease_id, "revoked": revoked}, "revoked" if revoked else "nothing to revoke")


def _print(target: Target, fields: dict[str, Any], text: str) -> None:
    if target.json:
        print_json(fields)
    else:
        click.echo(text)


def _fields(info: LeaseInfo) -> dict[str, Any]:
    return {"id": info.id, "ttl": info.ttl, "remaining": info.remaining, "owner": info.owner}


def _print_leases(leases: list[LeaseInfo]) -> None:
    rows = [(str(one.id), _time(one.ttl), _time(one.remaining), readable(one.owner.encode())) for one in leases]
    print_table(("ID", ">TTL", ">REMAINING", "OWNER"), rows, empty="no leases")


def _time(seconds: float) -> str:
    return duration_text(math.ceil(seconds))
