"""The programs that copy data out of a cluster and back into one. cli/backups has their commands.

Each line imports only lines below it.

    standby   keeps a second cluster current from an archive, and switches the sites' roles
    rewind    returns a range of a live keyspace to an earlier time
    restore   writes a backup, or an archive at one time, into a cluster
    cluster   reads a running cluster for the two below
    archive   continuous backup
    backup    one backup, and the stores and encryption that all of these share

Read first: docs/backup.md, then backup/run and restore/run.

Invariant: they reach a node only as any caller does, through kvstore/remote or the client.
"""
