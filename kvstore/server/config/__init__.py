"""A node's settings, secrets and protections.

Read first: node (`NodeConfig`). cli/server/settings fills it, and declares each setting's flag and help text.
Settings of the whole cluster are in meta/settings instead.
"""
