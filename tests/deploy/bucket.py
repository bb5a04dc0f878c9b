"""A real S3 server on the workstation of tests/deploy/hosts.py, with the bucket `backups`."""

import shutil

import pytest

from tests.backups.archive.s3_server import ACCESS_KEY, SECRET_KEY, weed_command
from tests.deploy.hosts import WORKSTATION

BUCKET_URL = "http://10.77.0.5:8333"
CREATE_BUCKET = """
import boto3
boto3.client('s3').create_bucket(Bucket='backups')
boto3.client('s3').put_object(Bucket='backups', Key='ready')
"""


def start_bucket(hosts, folder):
    """Writes the file aws-credentials."""
    hosts.put(WORKSTATION, shutil.which("weed") or pytest.skip("needs weed"), "/usr/local/bin")
    folder.mkdir()
    command = " ".join(weed_command("weed", folder, 8333)).replace(str(folder), "/root/bucket")
    hosts.put(WORKSTATION, folder, "/root")
    hosts.run(WORKSTATION, f"systemd-run --working-directory /root/bucket {command.replace('127.0.0.1', '10.77.0.5')}")
    keys = f"aws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}"
    credentials = f"[default]\n{keys}\nregion = us-east-1\nendpoint_url = {BUCKET_URL}"
    hosts.run(WORKSTATION, f"echo '{credentials}' > aws-credentials")
    hosts.wait(WORKSTATION, f"curl -so /dev/null {BUCKET_URL}")
    hosts.wait(WORKSTATION, f'AWS_SHARED_CREDENTIALS_FILE=aws-credentials /opt/kvstore/bin/python -c "{CREATE_BUCKET}"')
