"""Damage to a node's real files, and the campaign that checks that one damaged disk does no harm.

    blocks.py          a block of a file, with the parts of it that are in use; start here
    lmdb_pages.py      the live pages of an LMDB file
    journal_blocks.py  the live blocks of the journal
    inject.py          damages one of them; the nemeses of `jepsen run` use it too
    scrub_watch.py     detects when a node's scrub has read the damage
    model.py           the data that a cluster must hold, and the writes that change it
    answers.py         compares reads, conditions and backups with the model
    cluster.py         three nodes under a supervisor
    outcomes.py        how a round can end
    rounds.py          one damage, its follow-up and its outcome
    copy_plans.py      the plan of a round in which no page is damaged
    copy_rounds.py     such a round: a rollback, a copy, an emptied directory or a power cut
    power_cuts.py      cuts the power after a side file is written
    verdicts.py        the store's own verdict; `jepsen run` uses it too
    campaign.py        many rounds, and the table of outcomes

Invariant: the first five modules do not import the store. They are the oracle for its own parsers.
"""
