"""The backups and archives of every release are restored whole, and the previous release can restore this one's."""

import asyncio
import json
import secrets
import sys

import pytest

from kvstore.backups.archive import merge
from kvstore.backups.archive.catalog import Archive, NotRestorable
from kvstore.backups.backup.encryption import Keys
from kvstore.backups.backup.store import DirectoryStore, EncryptedStore
from kvstore.testing import LocalCluster
from kvstore.testing.polling import until
from tests.backups.backup.programs import MAIN
from tests.upgrade import contents
from tests.upgrade.clusters import fill, kvctl, kvctl_environment, released_cluster, replace_program, risen, settled
from tests.upgrade.programs import FORMAT_2, PREVIOUS, RELEASE_0_4, VERSIONS, each_release

pytestmark = pytest.mark.slow


async def check_restored(release, generation, *source):
    async with LocalCluster(1) as target, target.client(timeout=30) as kv:
        await kvctl(target, {}, "restore", *source)
        assert await contents.stored_keys(kv) == contents.keys_after(generation)
        await contents.check(kv, VERSIONS[release])


@each_release(FORMAT_2)
async def test_a_backup_is_restored_whole(tmp_path, release):
    cluster, old = released_cluster(tmp_path, 1, release)
    async with cluster:
        await settled(cluster, release)
        await fill(cluster, release, 0)
        await kvctl(cluster, old, "backup", tmp_path / "backup")
    await check_restored(release, 0, tmp_path / "backup")


async def test_the_previous_release_restores_a_backup_that_this_one_has_taken_of_it(tmp_path):
    """This is the way back from an upgrade."""
    cluster, old = released_cluster(tmp_path, 1, PREVIOUS)
    async with cluster, cluster.client(keyspace="copy") as copy:
        await settled(cluster, PREVIOUS)
        await fill(cluster, PREVIOUS, 0)
        await kvctl(cluster, {}, "backup", tmp_path / "backup.tar")
        await kvctl(cluster, old, "restore", tmp_path / "backup.tar", "--only", "default", "--as", "copy")
        assert await contents.stored_keys(copy) == contents.keys_after(0)


@each_release(RELEASE_0_4)
async def test_an_encrypted_archive_is_restored_whole_and_continued(tmp_path, release):
    cluster, old = released_cluster(tmp_path, 1, release)
    (key_file := tmp_path / "key").write_text(secrets.token_hex(32))
    key_file.chmod(0o600)
    archive = [tmp_path / "archive", "--encryption-key-file", key_file]
    reader = Archive(EncryptedStore(DirectoryStore(tmp_path / "archive"), Keys.load(str(key_file))))

    async def is_archived(generation):
        try:
            rows = merge.records(reader, reader.resolve("default"))
        except NotRestorable:
            return False
        found = {row.key: row.record.value for row in rows if row.key.startswith(b"data/")}
        return found == contents.keys_after(generation)

    async def follow(program, generation):
        """Add an increment with this generation's changes."""
        command = ("-c", MAIN, "archive", "follow", *archive, "--interval", "0.3", "--only", "default")
        follower = await asyncio.create_subprocess_exec(
            sys.executable, *command, env=kvctl_environment(cluster, program)
        )
        try:
            await until(lambda: is_archived(generation - 1), seconds=60)
            await contents.change(kv, generation)
            await until(lambda: is_archived(generation), seconds=60)
        finally:
            follower.kill()
            await follower.wait()

    async with cluster, cluster.client(timeout=30) as kv:
        await settled(cluster, release)
        await fill(cluster, release, 0)
        await follow(old, 1)
        await check_restored(release, 1, *archive)
        await replace_program(cluster, "n1", {})
        await until(lambda: risen(cluster))
        await follow({}, 2)
        (listed,) = json.loads(await kvctl(cluster, {}, "archive", "list", *archive, "-o", "json"))["keyspaces"]
        assert (len(listed["ranges"]), listed["gaps"]) == (1, [])
    await check_restored(release, 2, *archive)
