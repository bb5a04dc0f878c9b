"""`kvctl import` and `kvctl export`: keys to and from files, and from etcd or its snapshots.

Read first: imports, then import_formats and bulk.
"""
