"""A worker's keyspaces: which it serves, and when it is a member of each.

Read first: tenant, then idling and roster. supervision/slots.py divides the worker among them.
"""
