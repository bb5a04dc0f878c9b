"""`kvctl archive forget`."""

from urllib.parse import quote

import click

from kvstore.backups.cluster.archive_reports import location_of
from kvstore.base import documents
from kvstore.cli.render import print_json
from kvstore.cli.target import Target, kvctl_command


@click.command(epilog="\b\nExamples:\n  kvctl archive forget s3://backups/prod")
@click.argument("url")
@kvctl_command
async def forget(target: Target, url: str) -> None:
    """Stop monitoring an archive whose follower was stopped on purpose.

    This ends its alert, and leaves its files alone. A follower that still runs registers again within 10 seconds, with
    the keyspaces and the archive that it has now. `kvctl doctor` shows the URL of an archive that is behind or was
    replaced.
    """
    async with target.rest() as rest:
        answer = await rest.change(
            "DELETE", f"/v1/archives?location={quote(location_of(url), safe='')}", kind=documents.ArchiveDone
        )
    if target.json:
        print_json(answer)
    else:
        click.echo(f"the archive at {answer['location']} is no longer monitored")
