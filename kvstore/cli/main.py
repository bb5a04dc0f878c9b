"""Entry points of `kvstore` and `kvctl`."""

import functools
import importlib
from collections.abc import Mapping
from typing import Any

import click

from kvstore import __version__
from kvstore.cli.guard import GuardedGroup
from kvstore.cli.startup import importing
from kvstore.cli.target import target_options

Sections = Mapping[str, Mapping[str, tuple[str, str]]]
"""The headings of --help, and under each a command's module and attribute, and its summary.

Invariant: a summary repeats the command's own short help (tests/cli/test_help), so that --help imports no command.
"""

KVSTORE: Sections = {
    "Commands": {
        "serve": ("server.serve:serve", "Run one node of the store, or several as one host."),
        "install": ("deploy.install:install", "Install and start a host from `kvctl bundle`."),
        "uninstall": ("deploy.install:uninstall", "Stop and remove the services of `kvstore install`."),
        "dev": ("server.dev:dev", "Run a local development cluster."),
        "worker": ("server.worker:worker", "Execute the workflows of one or more Python modules."),
    },
}
KVCTL: Sections = {
    "Keys": {
        "get": ("keys.data:get", "Print the value of KEY."),
        "put": ("keys.data:put", "Store VALUE under KEY."),
        "delete": ("keys.data:delete", "Delete KEY."),
        "cas": ("keys.data:cas", "Compare and set."),
        "incr": ("keys.data:incr", "Atomically add to a counter and print its new value."),
        "ttl": ("keys.ttl:ttl", "Print, set or remove the time to live of KEY."),
        "txn": ("keys.txn:txn", "Run a transaction from a JSON file or standard input."),
    },
    "Ranges and changes": {
        "ls": ("keys.ls:ls", "List the keys and folders under a prefix."),
        "scan": ("keys.data:scan", "List keys with their values."),
        "count": ("keys.data:count", "Count the keys of a keyspace or a range."),
        "delete-range": ("keys.data:delete_range", "Delete all keys in a range."),
        "watch": ("keys.watch:watch", "Print changes as they happen."),
        "history": ("keys.history:history", "List the recent changes of KEY or a range, newest first."),
    },
    "Coordination": {
        "lease": ("coordination.lease:lease", "Grant, renew, inspect and revoke leases."),
        "lock": ("coordination.lock:lock", "Run a command while holding a lock."),
        "queue": ("coordination.queue:queue", "Add and count queue messages, and handle dead letters."),
        "workflows": ("coordination.workflows:workflows", "Start, inspect and control workflow runs."),
    },
    "Backup and transfer": {
        "import": ("transfer.imports:import_command", "Import keys from a file, an etcd snapshot or a live etcd."),
        "export": ("transfer.export:export_command", "Export a keyspace or a range to a file."),
        "backup": ("backups.backup:backup", "Back up the cluster, or verify a backup."),
        "archive": ("backups.archive:archive", "Back up continuously, for restores to a point in time."),
        "restore": ("backups.restore:restore", "Restore a backup or an archive into empty or new keyspaces."),
        "standby": ("backups.standby:standby", "Run a standby cluster, and switch between sites."),
        "rewind": ("backups.rewind:rewind", "Return a range of keys to an earlier time."),
        "recover": ("backups.recover:recover", "Recover offline from permanent quorum loss."),
    },
    "Monitoring": {
        "status": ("admin.cluster:status", "Show the cluster's verdict, node health and shard leaders."),
        "doctor": ("diagnosis.doctor:doctor", "Diagnose problems and suggest next steps."),
        "top": ("diagnosis.top:top", "Monitor the cluster live."),
        "check": ("diagnosis.check:check", "Verify that replicas hold the same data."),
        "explain": ("diagnosis.explain:explain", "Show a key's shard, replicas and latency."),
        "bench": ("benchmark.bench:bench", "Measure throughput and latency."),
    },
    "Cluster": {
        "members": ("admin.cluster:members", "List the cluster's members and their states."),
        "node": ("admin.cluster:node", "Drain, check or remove a node or host."),
        "shards": ("admin.cluster:shards", "List, split, merge or move shards."),
        "replicas": ("admin.cluster:replicas", "Add or remove the replicas of a shard."),
        "routes": ("admin.cluster:routes", "Show the leader of each key range."),
        "operators": ("admin.placement:operators", "List or cancel placement operators."),
        "settings": ("admin.placement:settings", "Show or change placement settings."),
        "defrag": ("admin.defrag:defrag", "Return the space of deleted data to the file system."),
        "time": ("admin.store_time:time", "Show or correct the store's time."),
    },
    "Access and setup": {
        "keyspaces": ("admin.keyspaces:keyspaces", "List the keyspaces with their usage, or manage one."),
        "tokens": ("admin.tokens:tokens", "Create, list, update, rotate and revoke credentials."),
        "whoami": ("admin.tokens:whoami", "Show your name, role and grants."),
        "requirements": ("admin.requirements:requirements", "Show or remove the protections that nodes must have."),
        "bundle": ("deploy.bundle:bundle", "Write the files for a secure cluster."),
        "certs": ("admin.certs:certs", "Create TLS certificates."),
    },
}

CONTEXT = {"help_option_names": ["-h", "--help"], "max_content_width": 110}


class Program(GuardedGroup):
    """Imports commands on demand, to keep startup fast."""

    def __init__(self, *arguments: Any, sections: Sections, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._sections = sections
        self._places = {name: place for section in sections.values() for name, (place, _) in section.items()}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._places)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        module, _, name = self._places.get(cmd_name, "").partition(":")
        if not name:
            return None
        with importing():
            command: click.Command = getattr(importlib.import_module(f"kvstore.cli.{module}"), name)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self._places))  # aligns the summaries of all sections
        for heading, section in self._sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), summary) for name, (_, summary) in section.items()])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in self._places:
            from difflib import get_close_matches

            for near in get_close_matches(args[0], self._places, n=1):
                ctx.fail(f"No such command {args[0]!r}. Did you mean {near!r}?")
        return super().resolve_command(ctx, args)


@click.group(cls=Program, sections=KVSTORE, context_settings=CONTEXT)
@click.version_option(__version__, prog_name="kvstore")
def kvstore() -> None:
    """A sharded, strongly consistent, Raft-replicated key-value store.

    `kvstore dev` runs a local cluster, `kvstore serve` runs a production node, and `kvctl` is the client.
    """


@click.group(
    cls=Program,
    sections=KVCTL,
    context_settings=CONTEXT,
    epilog="Exit codes: 0 success, 1 refused or failed, 2 usage error, 3 not found, 4 the condition did not hold, or a "
    "wait for a lock or a watch ran out, 5 unknown outcome (the change may have been applied), 130 interrupted. After "
    "1, a single change was not applied; a command of many steps, such as import, may have completed some.\n\n"
    "\b\nExamples:\n"
    "  kvctl put fruit apple\n"
    "  kvctl get fruit\n"
    "  kvctl cas fruit pear --expect apple\n"
    "  kvctl scan --prefix user/ --limit 20\n"
    "  kvctl watch --prefix user/\n"
    "  kvctl status -o json\n"
    "  kvctl --endpoints 10.0.0.1:7001,10.0.0.2:7001 members",
)
@click.version_option(__version__, prog_name="kvctl")
@functools.partial(target_options, outermost=True)
def kvctl() -> None:
    """Read, write and administer a kvstore cluster.

    The options below, except --version, are accepted before or after the command.
    """
