"""Lets a founder form a cluster only on the first volume that it ever had.

Arguments: POD CONFIG_MAP CREDENTIALS_DIRECTORY CONFIG_MAP_DIRECTORY VOLUME.

Invariant: a volume gets the file `first-volume` only while the ConfigMap does not list the pod, and a node without data
           starts only once it does.
"""

import http.client
import json
import os
import ssl
import sys
from pathlib import Path

pod, config_map, credentials, started, volume = sys.argv[1:]
if not pod.endswith(("-0", "-1", "-2")) or pod in os.listdir(started):  # so later starts need no API server
    sys.exit()
Path(volume, "first-volume").touch()
os.fsync(os.open(volume, os.O_RDONLY))
try:
    context = ssl.create_default_context(cafile=f"{credentials}/ca.crt")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # older clusters' CAs lack extensions that Python 3.13 demands
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    server = http.client.HTTPSConnection(host, port, context=context, timeout=30)
    token = Path(credentials, "token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
    path = f"/api/v1/namespaces/{os.environ['NAMESPACE']}/configmaps/{config_map}"
    server.request("PATCH", path, json.dumps({"data": {pod: "started"}}), headers)
    response = server.getresponse()
    if response.status != 200:
        raise OSError(f"HTTP {response.status}: {response.read(500).decode(errors='replace')}")
except (OSError, http.client.HTTPException) as error:
    print(
        f"cannot record the first start in the ConfigMap {config_map}: {error}. Let this pod reach the API server, or "
        "set the chart's rememberFirstStart to false",
        file=sys.stderr,
    )
    sys.exit("data" not in os.listdir(volume))  # a node that is being upgraded goes on, and its next pod tries again
