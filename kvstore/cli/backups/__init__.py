"""kvctl's commands that back up, restore, rewind and recover a cluster: their options, and what they print.

The packages backup, archive, restore, rewind and recovery do the work.
"""
