"""A standby is a cluster that applies an archive's cuts as they appear. The two sites share only the archive.

Read first: docs/standby.md, base/site.py (the roles and their transitions), service, applier, and then promotion and
demotion. The nodes' part is in server/admin/sites.py, server/meta/site_door.py and server/state/standby.py.

Invariant: the progress is stored in the standby itself, so any process can continue from it.
Invariant: a keyspace is recorded as unfinished from before the first write of a cut until after the last.
Invariant: a cluster that has data is overwritten only after its demotion, and only by an archive of its own lineage.
"""
