"""`kvctl archive`."""

import click

from kvstore.cli.backups.archive_follow import cut, follow
from kvstore.cli.backups.archive_forget import forget
from kvstore.cli.backups.archive_list import list_command
from kvstore.cli.backups.archive_prune import prune
from kvstore.cli.backups.archive_rekey import rekey
from kvstore.cli.backups.archive_verify import verify_command


@click.group(short_help="Back up continuously, for restores to a point in time.")
def archive() -> None:
    """Keep a continuous backup in a directory or an S3 bucket.

    \b
    kvctl archive follow /backups/archive          store a cut every 30 s, until stopped
    kvctl archive cut /backups/archive             store a cut now, and wait for it
    kvctl archive list /backups/archive            show what can be restored
    kvctl restore /backups/archive --at "20m ago"  restore into an empty cluster
    """


for command in (follow, cut, list_command, prune, verify_command, rekey, forget):
    archive.add_command(command)
