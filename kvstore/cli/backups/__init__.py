"""kvctl's commands that back up, restore, rewind and recover a cluster: their options, and what they print.

Read first: backup, then storage_options. kvstore/backups and server/recovery do the work.
"""
