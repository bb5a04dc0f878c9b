"""Gives a running cluster fewer pods or a larger disruption budget, before Helm would. It can be repeated.

Arguments: NAME PODS REPLICAS MAX_UNAVAILABLE ZONE_PODS_MAX DRAIN_SECONDS CREDENTIALS_DIRECTORY.
PODS is the number that Helm saw. ZONE_PODS_MAX is 0 if zones are not required.

Invariant: no node is removed until all that are leaving are empty.
Invariant: no node is removed until its claim is marked. Helm's timeout and its next upgrade or rollback take away
           this Job's right to do that.
Invariant: the admission policy's permission is given and used in one request, so none is left for a later rollback.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections import Counter

from api_server import call_api

MANAGER = "kvstore-prepare"


def kvctl(*words):
    done = subprocess.run(["kvctl", "-o", "json", *words], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit(f"kvctl {' '.join(words)} failed. {advice}")
    return json.loads(done.stdout)


def kubernetes(path, patch=None):
    """Reads an object, or changes it. None if it does not exist."""
    try:
        return call_api(credentials, path, patch, missing_ok=True)
    except OSError as error:
        sys.exit(f"{error}. {advice}")


def check_pods():
    found = kubernetes(set_path)
    if (found["spec"]["replicas"] if found else 0) != pods:
        sys.exit(f"the StatefulSet no longer has {pods} pods, so no node was removed. {advice}")


def change(path, field, value):
    """Afterwards nobody owns the field, or Helm's next change to it would be a conflict."""
    permission = {"kvstore/prepared": f"{kubernetes(path)['metadata']['generation']}:{value}"}
    patch = {"metadata": {"annotations": permission}, "spec": {field: value}}
    owners = kubernetes(f"{path}?fieldManager={MANAGER}", patch)["metadata"]["managedFields"]
    kubernetes(path, {"metadata": {"managedFields": [one for one in owners if one["manager"] != MANAGER]}})


def ordinal(member):
    """-1 for a node that is not one of the pods."""
    found = re.fullmatch(rf"{name}-(\d+)", member["name"])
    return int(found[1]) if found else -1


name, *numbers, credentials = sys.argv[1:]
pods, replicas, unavailable, zone_pods_max, drain_seconds = map(int, numbers)
namespace = f"namespaces/{os.environ['NAMESPACE']}"
set_path = f"/apis/apps/v1/{namespace}/statefulsets/{name}"
budget_path = f"/apis/policy/v1/{namespace}/poddisruptionbudgets/{name}"
advice = "Nothing was changed."  # ends each failure's message
check_pods()  # first, so that a refusal changes nothing
members = kvctl("members")
leaving = [member["name"] for member in members if ordinal(member) >= replicas]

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

if leaving:
    advice = f"Repeat the upgrade, or cancel it with kvctl node undrain for each of: {' '.join(leaving)}"
deadline = time.monotonic() + drain_seconds
for node in leaving:  # all first, so that no replica moves to a node that is also leaving
    kvctl("node", "drain", node)
for node in leaving:
    kvctl("node", "drain", node, "--wait", f"--wait-max={max(1, deadline - time.monotonic()):.0f}")
check_pods()
for number in range(replicas, max([pods, *(ordinal(member) + 1 for member in members)])):
    node = f"{name}-{number}"
    if number < pods:
        mark = {"metadata": {"annotations": {"kvstore/removed": "true"}}}
        kubernetes(f"/api/v1/{namespace}/persistentvolumeclaims/data-{node}", mark)
    advice = "Repeat the upgrade."
    if node in leaving:
        kvctl("node", "remove", node, "--yes")
        print(f"removed {node}; delete the claim data-{node} before scaling up again", flush=True)

if replicas < pods:
    change(set_path, "replicas", replicas)
if (budget := kubernetes(budget_path)) and budget["spec"]["maxUnavailable"] < unavailable:
    change(budget_path, "maxUnavailable", unavailable)
