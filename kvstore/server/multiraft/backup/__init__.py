"""A node's part in backups and archives: it reads a range of one shard at one moment.

Read first: pieces, then piece_source. api/rest/backup sends the result in the frames of kvstore/backup_format.
"""
