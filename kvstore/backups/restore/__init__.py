"""Writes a backup, or an archive at one time, into a cluster.

Read first: docs/backup.md, then run (the steps), source and archive_source (what is read), and records (one keyspace).
"""
