"""kvstore: a sharded, strongly consistent, Raft-replicated key-value store.

    shared formats     base, system, operations, wire, runs, storage, backup_format
    a node             server, node
    client libraries   client, recipes, workflows
    backup programs    remote, backups
    built on these     cli, testing

Read first: docs/internals/architecture.md, then the guide in each package's __init__.py.
"""

__version__ = "0.7.0"
