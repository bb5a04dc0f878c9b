"""kvstore: a sharded, strongly consistent, Raft-replicated key-value store."""

__version__ = "0.7.0"
