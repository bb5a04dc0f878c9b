"""The same three-step workflow for kvstore, Temporal and DBOS, and the servers of the last two."""
