"""The releases that benchmarks compare with. `clusters.checkout` takes them from the git history."""

COMMITS = {"0.3.0": "ff1b9b3b", "0.4.0": "50c9055a", "0.5.0": "da425b4f"}
*_, PREVIOUS = COMMITS
