"""The disk of the power-cut tests."""

import subprocess

import pytest

from tests.crash.small_disk import small_disk


@pytest.mark.slow
def test_a_disk_recovers_although_another_namespace_has_copied_its_mount(tmp_path):
    """A container that starts on the same machine makes such a copy."""
    with small_disk(tmp_path, size_bytes=32 << 20) as disk:
        (disk.path / "file").write_text("synced")
        disk.sync()
        holder = ["unshare", "--mount", "sh", "-c", "echo; cat"]
        with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout.readline()
            disk.cut_power()
            disk.unmount()
            disk.mount()
            assert (disk.path / "file").read_text() == "synced"
