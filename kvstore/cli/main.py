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

KVSTORE = {"serve": "serve:serve", "dev": "dev:dev", "worker": "worker:worker"}
KVCTL = {
    "put": "data:put",
    "get": "data:get",
    "delete": "data:delete",
    "cas": "data:cas",
    "incr": "data:incr",
    "ttl": "ttl:ttl",
    "txn": "txn:txn",
    "lease": "lease:lease",
    "scan": "data:scan",
    "count": "data:count",
    "watch": "watch:watch",
    "history": "history:history",
    "delete-range": "data:delete_range",
    "lock": "lock:lock",
    "queue": "queue:queue",
    "workflows": "workflows:workflows",
    "import": "bulk:import_command",
    "export": "bulk:export_command",
    "backup": "backup:backup",
    "restore": "restore:restore",
    "recover": "recover:recover",
    "top": "top:top",
    "doctor": "doctor:doctor",
    "check": "check:check",
    "explain": "explain:explain",
    "whoami": "whoami:whoami",
    "status": "cluster:status",
    "members": "cluster:members",
    "keyspaces": "keyspaces:keyspaces",
    "tokens": "tokens:tokens",
    "shards": "cluster:shards",
    "routes": "cluster:routes",
    "operators": "placement:operators",
    "node": "cluster:node",
    "defrag": "defrag:defrag",
    "replicas": "cluster:replicas",
    "settings": "placement:settings",
    "certs": "certs:certs",
    "bench": "bench:bench",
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
