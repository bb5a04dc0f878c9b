# The chart puts this file in place of a script's import of it, because each script is one argument of `python3 -c`.
import http.client
import json
import os
import ssl
from pathlib import Path


def call_api(credentials, path, patch=None, *, missing_ok=False):
    """Reads a Kubernetes object, or changes it. With `missing_ok`, None if it does not exist. Raises OSError."""
    try:
        context = ssl.create_default_context(cafile=f"{credentials}/ca.crt")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # older clusters' CAs lack extensions that Python 3.13 demands
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
        server = http.client.HTTPSConnection(host, port, context=context, timeout=30)
        token = Path(credentials, "token").read_text().strip()
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"}
        server.request("PATCH" if patch else "GET", path, patch and json.dumps(patch), headers)
        response = server.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise OSError(f"cannot reach the API server: {error}") from error
    if response.status == 404 and missing_ok:
        return None
    if response.status != 200:
        raise OSError(f"{path}: HTTP {response.status}: {body[:500].decode(errors='replace')}")
    return json.loads(body)
