"""Runs two PostgreSQL servers under a real Patroni.

PostgreSQL refuses to run as root. Under root the servers run as `nobody`, who must be able to run `patroni` and its
Python.
"""

import base64
import contextlib
import json
import os
import pwd
import signal
import subprocess
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path

from kvstore.testing.polling import eventually
from tests.server.api.etcd.clients import GatewayClient
from tests.server.api.etcd.servers import free_address

SCOPE, PASSWORD = "smoke", "only-for-this-test"
TTL = 20  # the shortest that Patroni allows


class Member:
    """One Patroni with its PostgreSQL."""

    def __init__(self, name, stores, folder):
        self.name, self._stores, self._folder = name, stores, folder
        self.log, self._data = folder / f"{name}.log", folder / name
        self._rest, self._postgres = free_address(), free_address()
        self._programs = Path(subprocess.check_output(["pg_config", "--bindir"], text=True).strip())
        self._process = None

    def _configuration(self):
        return {
            "scope": SCOPE,
            "name": self.name,
            "etcd3": {"hosts": self._stores},
            "watchdog": {"mode": "off"},
            "restapi": {"listen": self._rest, "connect_address": self._rest},
            "bootstrap": {
                "dcs": {"ttl": TTL, "loop_wait": 2, "retry_timeout": 5, "postgresql": {"use_pg_rewind": True}},
                "initdb": ["no-sync", "data-checksums", {"locale": "C"}, {"encoding": "UTF8"}],
            },
            "postgresql": {
                "listen": self._postgres,
                "connect_address": self._postgres,
                "bin_dir": str(self._programs),
                "data_dir": str(self._data),
                "pgpass": f"{self._data}.pgpass",
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "postgres", "password": PASSWORD},
                    "replication": {"username": "replicator", "password": PASSWORD},
                },
                "pg_hba": ["host all,replication all 127.0.0.1/32 md5"],
                "parameters": {"unix_socket_directories": str(self._folder), "shared_buffers": "16MB"},
            },
        }

    def start(self):
        (file := self._folder / f"{self.name}.yml").write_text(json.dumps(self._configuration()))
        identity = {}
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            identity = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            for path in (self._folder, file):
                os.chown(path, nobody.pw_uid, nobody.pw_gid)
        variables = {"PATH": os.environ["PATH"], "HOME": str(self._folder)}
        with self.log.open("a") as log:
            self._process = subprocess.Popen(
                ["patroni", file], stdout=log, stderr=log, cwd=self._folder, process_group=0, env=variables, **identity
            )

    def kill(self):
        """Crash both programs, so that Patroni cannot give up its leader key."""
        if self._process and self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        pid_file = self._data / "postmaster.pid"  # PostgreSQL is in a session of its own
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            os.kill(abs(int(pid_file.read_text().split()[0])), signal.SIGQUIT)
            eventually(lambda: not pid_file.exists())

    def request(self, method, path, body=None):
        with contextlib.closing(HTTPConnection(self._rest, timeout=5)) as connection:
            connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read()
        if response.status != 200:
            raise OSError(f"{path}: {response.status} {text[:200]}")
        return json.loads(text)

    def sql(self, query):
        command = [self._programs / "psql", "-XAtc", query, f"postgresql://postgres@{self._postgres}/postgres"]
        done = subprocess.run(command, env={"PGPASSWORD": PASSWORD}, capture_output=True, text=True, timeout=30)
        if done.returncode:
            raise OSError(done.stderr.strip())
        return done.stdout.strip()

    def _await(self, is_true, what):
        def holds():
            assert self._process.poll() is None, f"{self.name} has exited"
            time.sleep(0.3)
            with contextlib.suppress(OSError):
                return is_true()

        eventually(holds, seconds=90, what=f"{self.name}: {what}")

    def await_role(self, role):
        self._await(lambda: self.request("GET", f"/{role}")["state"] == "running", f"it is the {role}")

    def await_result(self, query, wanted):
        self._await(lambda: self.sql(query) == wanted, f"{query} gives {wanted}")


def leader(store):
    """The holder of the leader key, and the key's create revision."""
    with GatewayClient(store) as client:
        (entry,) = client.call("Range", key=f"/service/{SCOPE}/leader".encode())["kvs"]
    return base64.b64decode(entry["value"]).decode(), entry["create_revision"]


@contextlib.contextmanager
def two_members(*stores):
    """The folder is not under `tmp_path`, which the user `nobody` cannot enter."""
    with tempfile.TemporaryDirectory(prefix="patroni-") as folder, contextlib.ExitStack() as stack:
        members = [Member(name, stores, Path(folder)) for name in "ab"]
        for member in members:
            member.log.touch()
            stack.callback(lambda log=member.log: print(log.read_text()[-3000:]))
            stack.callback(member.kill)
        yield members
