"""kvctl's commands that back up, restore and recover a cluster. kvstore/backup and kvstore/recovery have the formats.

Read first: backup, restore_run.
"""
