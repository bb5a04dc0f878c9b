"""Copies a label of this pod's Node to a file. Arguments: NODE LABEL CREDENTIALS_DIRECTORY FILE."""

import http.client
import json
import os
import ssl
import sys
from pathlib import Path

node, label, credentials, target = sys.argv[1:]
if Path(target).exists():  # a pod never changes its Node, so a reboot does not need the API server
    sys.exit()
try:
    context = ssl.create_default_context(cafile=f"{credentials}/ca.crt")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # older clusters' CAs lack extensions that Python 3.13 demands
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    server = http.client.HTTPSConnection(host, port, context=context, timeout=30)
    token = Path(credentials, "token").read_text().strip()
    server.request("GET", f"/api/v1/nodes/{node}", headers={"Authorization": f"Bearer {token}"})
    response = server.getresponse()
    body = response.read()
except (OSError, http.client.HTTPException) as error:
    sys.exit(f"cannot ask the API server for the zone of Node {node}: {error}")
if response.status != 200:
    sys.exit(f"cannot read Node {node}: HTTP {response.status}: {body[:500].decode(errors='replace')}")
zone = json.loads(body)["metadata"].get("labels", {}).get(label)
if not zone:
    sys.exit(f"Node {node} has no label {label}: add it, or set the chart's zones.source to none")
Path(f"{target}.new").write_text(f"{zone}\n")
os.replace(f"{target}.new", target)
