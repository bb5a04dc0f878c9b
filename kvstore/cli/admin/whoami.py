"""kvctl whoami."""

from __future__ import annotations

import click

from kvstore.cli.failure import CommandFailed
from kvstore.cli.records import readable
from kvstore.cli.render import print_json, print_table
from kvstore.cli.shard_routes import field_bytes
from kvstore.cli.target import Target, kvctl_command


@click.command()
@kvctl_command
async def whoami(target: Target) -> None:
    """Show your name, role and grants."""
    async with target.rest() as rest:
        try:
            identity = await rest.get("/v1/whoami")
        except CommandFailed as failed:
            if failed.code != "NOT_FOUND":
                raise
            await rest.get("/v1/status")  # confirms that this is a node; version 0.2 has no authentication
            identity = {"name": "", "role": "admin", "grants": [], "authentication": False}
    if target.json:
        print_json(identity)
    elif not identity["authentication"]:
        click.echo("Authentication is off: every caller has full access.")
    else:
        print_table(("NAME", "ROLE"), [(identity["name"] or "(anonymous)", identity["role"] or "none")])
        rows = [
            (grant["keyspace"], grant["access"], readable(field_bytes(grant, "prefix")) or "(all keys)")
            for grant in identity["grants"]
        ]
        if rows:
            click.echo()
            print_table(("KEYSPACE", "ACCESS", "PREFIX"), rows)
