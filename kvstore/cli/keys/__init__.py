"""kvctl's commands that read, write and watch keys.

Read first: data.
"""
