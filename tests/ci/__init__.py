"""What `.ci/run` runs. Read plan.py first. Only recorder.py and the tests need more than the standard library."""
