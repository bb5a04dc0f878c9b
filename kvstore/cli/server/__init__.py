"""The commands of `kvstore`: serve, dev and worker.

Read first: settings (flags, variables and the TOML file), then serve.
"""
