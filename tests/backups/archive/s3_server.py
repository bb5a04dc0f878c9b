"""A real S3 server on loopback: SeaweedFS. Import the fixtures `s3_server` and `s3_url`, and mark the tests slow.

The endpoint and static credentials are always explicit, so no library looks for them elsewhere.
"""

import io
import json
import os
import re
import secrets
import shutil
import subprocess
from contextlib import closing, suppress
from pathlib import Path

import boto3
import pytest
from botocore.awsrequest import AWSResponse
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from urllib3 import HTTPResponse

from kvstore.backups.backup.s3 import S3Store
from kvstore.system.child_process import tie_to_parent
from kvstore.testing.polling import eventually
from kvstore.testing.ports import free_port

ACCESS_KEY, SECRET_KEY, BUCKET = "tester", "not-a-real-secret", "archives"


def aws_environment(endpoint):
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "no_proxy": "127.0.0.1",
    }


def use_endpoint(monkeypatch, endpoint):
    """Replace the developer's own AWS settings, in this process and its children."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in aws_environment(endpoint).items():
        monkeypatch.setenv(name, value)


CONDITIONS = ("If-None-Match", "If-Match")


def refusal(request, status, code):
    """An answer for a `before-send` handler to give in place of the server's."""
    body = io.BytesIO(f"<Error><Code>{code}</Code></Error>".encode())
    return AWSResponse(request.url, status, {}, HTTPResponse(body, preload_content=False))


def imitate(monkeypatch, trait, operations=("PutObject", "CompleteMultipartUpload")):
    """Stores opened from now on, in this process, see a server that treats conditions differently.

    `trait` is "ignores", "unquoted" (If-Match fails with quotes), or the status and code that refuse any condition.
    """
    new_client = S3Store._new_client

    def ignore(request, **_):
        for name in CONDITIONS:
            del request.headers[name]

    def refuse(request, **_):
        if trait == "unquoted":
            return refusal(request, 412, "PreconditionFailed") if b'"' in request.headers.get("If-Match", b"") else None
        return refusal(request, *trait) if any(name in request.headers for name in CONDITIONS) else None

    def changed(store):
        client = new_client(store)
        event, handler = ("before-sign", ignore) if trait == "ignores" else ("before-send", refuse)
        for operation in operations:
            client.meta.events.register(f"{event}.s3.{operation}", handler)
        return client

    monkeypatch.setattr(S3Store, "_new_client", changed)


def weed_command(weed, folder, port):
    identity = {"name": "tester", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity | {"actions": ["Admin"]}]}))
    others = ("master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc")
    return [
        *(weed, "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
        *("-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=100", "-volume.minFreeSpace=0"),
        *("-s3", f"-s3.port={port}", f"-s3.config={folder}/s3.json", "-s3.port.iceberg=0"),
        *("-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"),
        *(f"-{name}={free_port()}" for name in (*others, "s3.port.grpc")),
    ]


def _accepts_writes(client, process, log):
    assert process.poll() is None, log.read_text()
    with suppress(BotoCoreError, ClientError):
        client.create_bucket(Bucket=BUCKET)
    with suppress(BotoCoreError, ClientError):
        return client.put_object(Bucket=BUCKET, Key="ready", Body=b"ready")
    return False


@pytest.fixture(scope="module")
def s3_server(tmp_path_factory):
    """The endpoint's URL."""
    weed = shutil.which("weed") or pytest.skip("needs SeaweedFS: weed is not on PATH")
    folder, port = tmp_path_factory.mktemp("seaweedfs"), free_port()
    endpoint, log = f"http://127.0.0.1:{port}", folder / "log"
    command = weed_command(weed, folder, port)
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            cwd=folder,
            env={"HOME": str(folder)},
            stdout=output,
            stderr=output,
            preexec_fn=tie_to_parent(),
        )
    try:
        with pytest.MonkeyPatch.context() as patch:
            use_endpoint(patch, endpoint)
            config = Config(retries={"total_max_attempts": 1})
            with closing(boto3.Session().client("s3", endpoint_url=endpoint, config=config)) as client:
                eventually(lambda: _accepts_writes(client, process, log), seconds=120, what="SeaweedFS accepts writes")
        yield endpoint
    finally:
        process.kill()
        process.wait()
        for number in re.findall(r"port\.grpc=(\d+)", " ".join(command)):  # no flag moves these sockets
            for path in Path("/tmp").glob(f"seaweedfs-*-grpc-{number}.sock"):
                path.unlink()
        shutil.rmtree(folder)


@pytest.fixture
def s3_url(s3_server, monkeypatch):
    """An empty s3://bucket/prefix. The environment has the endpoint and the credentials."""
    use_endpoint(monkeypatch, s3_server)
    return f"s3://{BUCKET}/{secrets.token_hex(8)}"
