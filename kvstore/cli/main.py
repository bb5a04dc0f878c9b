"""Entry points of `kvstore` and `kvctl`."""

from __future__ import annotations

import functools
import importlib
from collections.abc import Mapping
from typing import Any

import click

from kvstore import __version__
from kvstore.cli.guard import GuardedGroup
from kvstore.cli.target import target_options

KVSTORE = {"serve": "server.serve:serve", "dev": "server.dev:dev", "worker": "server.worker:worker"}
KVCTL = {
    "put": "keys.data:put",
    "get": "keys.data:get",
    "delete": "keys.data:delete",
    "cas": "keys.data:cas",
    "incr": "keys.data:incr",
    "ttl": "keys.ttl:ttl",
    "txn": "keys.txn:txn",
    "lease": "coordination.lease:lease",
    "scan": "keys.data:scan",
    "count": "keys.data:count",
    "watch": "keys.watch:watch",
    "history": "keys.history:history",
    "delete-range": "keys.data:delete_range",
    "lock": "coordination.lock:lock",
    "queue": "coordination.queue:queue",
    "workflows": "coordination.workflows:workflows",
    "import": "transfer.bulk:import_command",
    "export": "transfer.bulk:export_command",
    "backup": "backups.backup:backup",
    "archive": "backups.archive:archive",
    "restore": "backups.restore:restore",
    "rewind": "backups.rewind:rewind",
    "recover": "backups.recover:recover",
    "top": "diagnosis.top:top",
    "doctor": "diagnosis.doctor:doctor",
    "check": "diagnosis.check:check",
    "explain": "diagnosis.explain:explain",
    "whoami": "admin.tokens:whoami",
    "status": "admin.cluster:status",
    "members": "admin.cluster:members",
    "keyspaces": "admin.keyspaces:keyspaces",
    "tokens": "admin.tokens:tokens",
    "shards": "admin.cluster:shards",
    "routes": "admin.cluster:routes",
    "operators": "admin.placement:operators",
    "node": "admin.cluster:node",
    "defrag": "admin.defrag:defrag",
    "replicas": "admin.cluster:replicas",
    "settings": "admin.placement:settings",
    "time": "admin.store_time:time",
    "certs": "admin.certs:certs",
    "bench": "benchmark.bench:bench",
}
"""Each command's module and attribute, in --help order."""

CONTEXT = {"help_option_names": ["-h", "--help"], "max_content_width": 110}


class Program(GuardedGroup):
    """Imports commands on demand, to keep startup fast."""

    def __init__(self, *arguments: Any, places: Mapping[str, str], **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._places = places

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._places)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        module, _, name = self._places.get(cmd_name, "").partition(":")
        if not name:
            return None
        command: click.Command = getattr(importlib.import_module(f"kvstore.cli.{module}"), name)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in self._places:
            from difflib import get_close_matches

            for near in get_close_matches(args[0], self._places, n=1):
                ctx.fail(f"No such command {args[0]!r}. Did you mean {near!r}?")
        return super().resolve_command(ctx, args)


@click.group(cls=Program, places=KVSTORE, context_settings=CONTEXT)
@click.version_option(__version__, prog_name="kvstore")
def kvstore() -> None:
    """A sharded, strongly consistent, Raft-replicated key-value store.

    `kvstore dev` runs a local cluster, `kvstore serve` runs a production node, and `kvctl` is the client.
    """


@click.group(
    cls=Program,
    places=KVCTL,
    context_settings=CONTEXT,
    epilog="Exit codes: 0 success, 1 refused or failed without effect, 2 usage error, 3 not found, 4 conflict (the "
    "condition did not hold), 5 unknown outcome (the change may have been applied), 130 interrupted.\n\n"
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
