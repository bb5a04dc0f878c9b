"""The preStop hook: keeps the node running until `kvctl node can-stop` agrees. Argument: WAIT_SECONDS.

A hook cannot cancel a stop, so it fails after WAIT_SECONDS, which Kubernetes reports as a FailedPreStopHook event.

Invariant: before then, it ends without consent only if the node serves no shard. Such a node is broken or cut off, or
           the cluster is down, and waiting would delay the repair.
"""

import http.client
import os
import ssl
import subprocess
import sys
import time

PROXY_SECONDS = 5  # new connections still arrive until every proxy has dropped this pod
USELESS_SECONDS = 20  # longer than an election
ASK_SECONDS = 10


def ask(seconds: float) -> tuple[bool, str]:
    """Whether the node can stop, and kvctl's reason if it gave one."""
    command = ["kvctl", "node", "can-stop", os.environ["KVSTORE_NAME"], "--wait-max=3"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=seconds, check=False)
    except subprocess.TimeoutExpired:
        return False, ""
    return done.returncode == 0, done.stderr.strip()


def serves() -> bool:
    try:
        context = ssl.create_default_context(cafile=os.environ["KVCTL_CA_FILE"])
        node = http.client.HTTPSConnection(os.environ["KVSTORE_ADVERTISE"], context=context, timeout=3)
        node.request("GET", "/readyz?partial=true")
        return node.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False


time.sleep(PROXY_SECONDS)
served = time.monotonic()
deadline = served + int(sys.argv[1])
reason = "kvctl node can-stop has not answered"
while (left := deadline - time.monotonic()) > 0:
    can_stop, refusal = ask(min(left, ASK_SECONDS))
    if can_stop:
        sys.exit()
    reason = refusal or reason
    if serves():
        served = time.monotonic()
    elif time.monotonic() - served > USELESS_SECONDS:
        sys.exit(f"stopping, because this node has served no shard for {USELESS_SECONDS} s: {reason}")
    time.sleep(0.5)
sys.exit(f"stopping, because the grace period is ending: {reason}")
