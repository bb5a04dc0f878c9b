"""Copies a label of this pod's Node to a file. Arguments: NODE LABEL CREDENTIALS_DIRECTORY FILE."""

import os
import sys
from pathlib import Path

from api_server import call_api

node, label, credentials, target = sys.argv[1:]
if Path(target).exists():  # a pod never changes its Node, so a reboot does not need the API server
    sys.exit()
try:
    zone = call_api(credentials, f"/api/v1/nodes/{node}")["metadata"].get("labels", {}).get(label)
except OSError as error:
    sys.exit(f"cannot read Node {node}: {error}")
if not zone:
    sys.exit(f"Node {node} has no label {label}: add it, or set the chart's zones.source to none")
Path(f"{target}.new").write_text(f"{zone}\n")
os.replace(f"{target}.new", target)
