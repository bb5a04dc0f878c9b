"""Lets a founder form a cluster only on the first volume that it ever had.

Arguments: POD CONFIG_MAP CREDENTIALS_DIRECTORY CONFIG_MAP_DIRECTORY VOLUME.

Invariant: a volume gets the file `first-volume` only while the ConfigMap does not list the pod, and a node without data
           starts only once it does.
"""

import os
import sys
from pathlib import Path

from api_server import call_api

pod, config_map, credentials, started, volume = sys.argv[1:]
if not pod.endswith(("-0", "-1", "-2")) or pod in os.listdir(started):  # so later starts need no API server
    sys.exit()
Path(volume, "first-volume").touch()
os.fsync(os.open(volume, os.O_RDONLY))
try:
    path = f"/api/v1/namespaces/{os.environ['NAMESPACE']}/configmaps/{config_map}"
    call_api(credentials, path, {"data": {pod: "started"}})
except OSError as error:
    print(
        f"cannot record the first start in the ConfigMap {config_map}: {error}. Let this pod reach the API server, or "
        "set the chart's rememberFirstStart to false",
        file=sys.stderr,
    )
    sys.exit("data" not in os.listdir(volume))  # a node that is being upgraded starts, and its next pod tries again
