"""kvctl's commands that explain what a cluster is doing: doctor, top, explain and check.

Read first: evidence (what doctor gathers), observed (the model behind top).

Invariant: these commands change no data and no setting.
"""
