"""Lets `kvstore dev` start nodes with its own interpreter: `python -m kvstore.cli serve ...`."""

from kvstore.cli.main import kvstore

if __name__ == "__main__":
    kvstore(prog_name="kvstore")
