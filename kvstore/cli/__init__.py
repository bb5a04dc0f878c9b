"""The command line: `kvstore` runs nodes, and `kvctl` reads, writes and administers a cluster.

Read first: main (entry points), settings (node configuration), target (options shared by all kvctl commands).

Invariant: stdout carries only the result; progress, notes and errors go to stderr. With `-o json`, results and errors
           are JSON. An error is one line and determines the exit code (see failure.py).
Invariant: store and network errors never produce a traceback.
Invariant: heavy modules (the client, rich) are imported inside commands, so that `kvctl get` starts quickly.

Commands, flags, exit codes, JSON fields and the import/export format are public interfaces.
"""
