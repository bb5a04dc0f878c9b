"""A second list of every key in an LMDB file, with its record's checksum, that proves what is absent.

A checksum covers the record that LMDB returns. It says nothing about a record that LMDB fails to find, or about an
older one that a lost write has left in its place. So the inventory lists all keys again, in blocks under other keys of
the same file, and every read must agree with it.

Read first: blocks (the format), reader, writer. Then audit (the comparison of a whole file) and salvage (its repair).

Invariant: every transaction changes records and their blocks together, so they agree in every committed state.
Invariant: a record counts only if both copies agree. A disagreement is never settled in favour of one of them.
Invariant: the commit record sorts between the blocks and the shards' records, and every transaction rewrites it. A
           stale page that holds both a record and its block therefore also holds a stale commit record, which is
           detected.
"""
