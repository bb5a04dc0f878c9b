"""kvctl's commands that explain what a cluster is doing: doctor, top, explain and check.

Read first: evidence (what doctor gathers), observed (the model behind top).

To add a check, write a generator of `Finding`s in the doctor_* module of its subject, and list it in `doctor.diagnose`.
That list shows the subjects; a keyspace's limits, for example, are in doctor_refusals.
If its input can be missing, name it in that source's `OF_*` tuple in evidence, so that it is reported as skipped.
`Evidence.groups` includes the meta group, and `observed.shards` has only the shards that serve clients. Their sizes and
load come from the placement driver (OF_DRIVER), and are 0 while unknown. A finding about one keyspace sets `keyspace`,
so that the output folds those of many. Test the check in tests/cli/test_doctor.py, with the evidence of
tests/cli/doctor.py.

Invariant: these commands change no data and no setting.
"""
