"""Prepares a running cluster for fewer pods or a larger disruption budget. It can be repeated after a failure.

Arguments: NAME REPLICAS MAX_UNAVAILABLE ZONE_PODS_MAX DRAIN_SECONDS. ZONE_PODS_MAX is 0 if zones are not required.
With DRAIN_SECONDS 0 it changes nothing, and fails if there is a node to remove.

Invariant: no node is removed until all that are leaving are empty.
"""

import json
import re
import subprocess
import sys
import time
from collections import Counter


def kvctl(*words, advice=""):
    done = subprocess.run(["kvctl", "-o", "json", *words], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit(f"kvctl {' '.join(words)} failed. {advice}")
    return json.loads(done.stdout)


def ordinal(member):
    """-1 for a node that is not one of the pods."""
    found = re.fullmatch(rf"{name}-(\d+)", member["name"])
    return int(found[1]) if found else -1


name = sys.argv[1]
replicas, unavailable, zone_pods_max, drain_seconds = map(int, sys.argv[2:])
members = kvctl("members")
leaving = [member["name"] for member in members if ordinal(member) >= replicas]

if leaving and not drain_seconds:
    sys.exit(f"a rollback does not drain {' '.join(leaving)}: lower replicas with helm upgrade")

# While the leaving pods stop, the disruption budget still counts them, and would let another pod stop as well.
down = [member["name"] for member in members if 0 <= ordinal(member) < replicas and member["state"] != "alive"]
if leaving and down:
    sys.exit(f"bring back {' '.join(down)} before scaling down")

if unavailable > 1:
    for shard in kvctl("shards"):
        voters = sum(replica["role"] == "voter" for replica in shard["replicas"])
        if voters <= 2 * unavailable:
            sys.exit(
                f"shard {shard['id']} has {voters} voters, too few for maxUnavailable={unavailable}: "
                "raise its replication factor first, and wait for the new replicas"
            )

if leaving and zone_pods_max:
    # Volumes tie pods to their zones, so a pod that restarts in an overfull zone could not be scheduled again.
    counted = [member for member in members if 0 <= ordinal(member) < min(replicas, 3 * zone_pods_max)]
    zones = Counter((member["labels"] or {}).get("zone", "") for member in counted)
    if max(zones.values(), default=0) > zone_pods_max:
        sys.exit(
            f"a zone would have more than {zone_pods_max} of the first {len(counted)} nodes: "
            f"{dict(sorted(zones.items()))}. Choose another number of replicas, or set zones.required=false"
        )

advice = f"Repeat the upgrade, or cancel it with kvctl node undrain for each of: {' '.join(leaving)}"
deadline = time.monotonic() + drain_seconds
for node in leaving:  # all first, so that no replica moves to a node that is also leaving
    kvctl("node", "drain", node, advice=advice)
for node in leaving:
    kvctl("node", "drain", node, "--wait", f"--wait-max={max(1, deadline - time.monotonic()):.0f}", advice=advice)
for node in leaving:
    kvctl("node", "remove", node, "--yes", advice="Repeat the upgrade.")
    print(f"removed {node}; delete the claim data-{node} before scaling up again", flush=True)
