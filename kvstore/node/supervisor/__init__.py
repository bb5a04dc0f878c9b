"""Runs several nodes as one host, for `kvstore serve --processes`.

Read first: host_plan (names and ports), host_directory (files), supervisor, and host_link (a node's side).
"""
