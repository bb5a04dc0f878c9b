"""A bundle of an earlier release can be installed, extended and renewed, and keeps its secrets."""

import os
import subprocess
import sys

import pytest

from kvstore.cli.deploy.host_folder import HostFolder
from tests.backups.backup.programs import MAIN
from tests.upgrade.programs import RELEASE_0_5, each_release, program_of

HOSTS = "--host n1=10.0.0.1,zone=a --host n2=10.0.0.2,zone=b --host n3=10.0.0.3,zone=c"


@pytest.mark.slow
@each_release(RELEASE_0_5)
def test_a_bundle_is_continued(tmp_path, release):
    def bundle(options, program):
        command = [sys.executable, "-c", MAIN, "bundle", tmp_path / "c", *options.split()]
        subprocess.run(command, env=os.environ | program, check=True)
        return {path.name: path.read_bytes() for path in (tmp_path / "c/secrets").iterdir()}

    secrets = bundle(f"{HOSTS} --etcd --processes 2 --archive /mnt/backup", program_of(release))
    assert {"ca.key", "root-token"} <= secrets.keys()
    assert [bool(HostFolder.read(tmp_path / "c" / name).follower) for name in ("n1", "n2", "n3")] == [
        False,
        False,
        True,
    ]
    certificate = (tmp_path / "c/n1/node.crt").read_bytes()

    assert bundle("--host n4=10.0.0.4 --renew", {}) == secrets
    assert (tmp_path / "c/n1/node.crt").read_bytes() != certificate
    assert [bool(HostFolder.read(tmp_path / "c" / name).follower) for name in ("n3", "n4")] == [True, False]
    assert "etcd-listen" in (tmp_path / "c/n4/node.toml").read_text()
