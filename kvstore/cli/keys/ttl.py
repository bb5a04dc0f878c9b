"""`kvctl ttl`: reads, sets or removes a key's time to live."""

import math
from typing import TYPE_CHECKING

import click

from kvstore.base.errors import NotFound
from kvstore.base.text import duration_text
from kvstore.cli.durations import parse_ttl
from kvstore.cli.keys.data import BYTES_HELP, KEY, no_such_key, reading
from kvstore.cli.records import field
from kvstore.cli.render import print_json
from kvstore.cli.target import Target, kvctl_command

if TYPE_CHECKING:
    from kvstore.client import Client


@click.command(
    epilog=BYTES_HELP + "\n\n\b\nExamples:\n"
    "  kvctl ttl session/7            print the time left\n"
    "  kvctl ttl session/7 5m         expire in five minutes\n"
    "  kvctl ttl session/7 --remove   never expire"
)
@click.argument("key", type=KEY)
@click.argument("seconds", metavar="[TIME]", type=parse_ttl, required=False)
@click.option("--remove", is_flag=True, help="Remove the TTL and keep the key.")
@kvctl_command
async def ttl(target: Target, key: bytes, seconds: float | None, remove: bool) -> None:
    """Print, set or remove the time to live of KEY.

    The value and revision do not change. Setting or removing a TTL detaches the key from its lease.
    Exits with 3 if the key does not exist.
    """
    if remove and seconds is not None:
        raise click.UsageError("give either TIME or --remove")
    async with target.client() as client:
        if seconds is None and not remove:
            seconds = await reading(_remaining(client, key))
        elif not await client.set_ttl(key, seconds):
            raise no_such_key(key)
    if target.json:
        print_json({**field("key", key), "ttl": seconds})
    else:
        click.echo("no TTL" if seconds is None else f"expires in {duration_text(math.ceil(seconds))}")


async def _remaining(client: Client, key: bytes) -> float | None:
    try:
        return await client.ttl(key)
    except NotFound:
        await client.get(key)  # raises if it is the keyspace that is missing
        raise no_such_key(key) from None
