"""`kvctl import` and `kvctl export`: keys to and from files, and from etcd or its snapshots.

Read first: bulk, then import_formats.
"""
