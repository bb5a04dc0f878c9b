"""The command line: `kvstore` runs nodes, and `kvctl` reads, writes and administers a cluster.

Read first: main, which lists every command with its module, and target (options shared by all kvctl commands). The
commands are in the subpackages; the modules beside this one are what they share.

Invariant: stdout carries only the result; progress, notes and errors go to stderr. With `-o json`, results and errors
           are JSON. An error is one line and determines the exit code (see remote/failure.py).
Invariant: store and network errors never produce a traceback.
Invariant: heavy modules (the client, rich) are imported inside commands, so that `kvctl get` starts quickly.

Commands, flags, exit codes, JSON fields and the import/export format are public interfaces.
"""
