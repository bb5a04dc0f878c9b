"""`kvctl import` and `kvctl export`: keys to and from files, and from a live etcd.

Read first: bulk, then import_formats.
"""
