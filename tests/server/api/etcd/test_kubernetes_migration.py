"""A real kube-apiserver keeps its objects from etcd to one keyspace, to three, and back to one etcd.

The commands are the manual's own, with only the addresses replaced. kvstore runs with TLS and authentication.
"""

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess

import pytest

from docs.manual.assemble import ROOT
from kvstore.server.transport.certificates import make_ca, make_node
from kvstore.testing import ProcessCluster
from kvstore.testing.polling import eventually
from tests.manual.steps import surroundings
from tests.server.api.etcd.kube_apiserver import api_server, version
from tests.server.api.etcd.servers import run_etcd

MISSING = [name for name in ("etcd", "etcdctl", "etcdutl", "kube-apiserver") if not shutil.which(name)]
pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}")]

PORTS = {"k8s": 2379, "k8s-events": 2381, "k8s-leases": 2382}
ON_ETCD = "kube-apiserver --etcd-servers=http://10.0.0.5:2379"
# Not `default`: an API server may write events there itself, about the Service `kubernetes`.
NAMESPACE = "migrated"
MAPS, EVENTS = f"/api/v1/namespaces/{NAMESPACE}/configmaps", f"/api/v1/namespaces/{NAMESPACE}/events"
LEASES = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases"
FIELDS = {MAPS: {"data": {"a": "b"}}, EVENTS: {"involvedObject": {"namespace": NAMESPACE}}, LEASES: {}}
PREFIXES = {"k8s": "/registry/configmaps/", "k8s-events": "/registry/events/", "k8s-leases": "/registry/leases/"}


def blocks(page, heading):
    """The shell samples between this heading and the next."""
    section = re.split(r"\n#+ ", (ROOT / "docs" / page).read_text().partition(f"# {heading}\n")[2])[0]
    return re.findall(r"^```sh\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def guide(heading):
    return blocks("etcd-migration.md", heading)


class Operator:
    """A shell in which the manual's addresses lead to the test's servers."""

    def __init__(self, folder):
        self.folder = folder
        self.addresses = {}
        self.variables = surroundings(folder) | {
            "ETCDCTL_CACERT": "certs/ca.crt",
            "ETCDCTL_CERT": "certs/apiserver.crt",
            "ETCDCTL_KEY": "certs/apiserver.key",
            "KVCTL_CA_FILE": "certs/ca.crt",
            "KVCTL_TOKEN_FILE": "root-token",
        }

    def translate(self, text):
        """Raises KeyError for any other form of an example address, which must never be dialled."""
        return re.sub(r"10\.0\.0\.[\d:]*", lambda found: self.addresses[found[0]], text)

    def run(self, script):
        with (log := self.folder / "errors").open("w") as errors:
            process = subprocess.Popen(
                ["bash", "-eo", "pipefail", "-c", self.translate(script)],
                cwd=self.folder,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                start_new_session=True,
            )
        with process:
            try:
                output, _ = process.communicate(timeout=120)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        assert process.returncode == 0, f"{script}\n{output[-2000:]}\n{log.read_text()[-2000:]}"
        return output

    def keys(self, keyspace, prefix):
        command = f"etcdctl --endpoints https://10.0.0.1:{PORTS[keyspace]} get --prefix {prefix} --keys-only"
        return self.run(command).split()

    @contextlib.contextmanager
    def etcd(self):
        """etcd on the data directory of the latest restore, or on none. The directory is removed afterwards."""
        with run_etcd(self.folder) as self.addresses["10.0.0.5:2379"]:
            yield
        shutil.rmtree(self.folder / "default.etcd")

    def api_server(self, command, *more):
        return api_server(self.folder, " ".join([self.translate(command).strip().removesuffix("..."), *more]))


def list_objects(api):
    return {path: api.call(path)["items"] for path in FIELDS}


def create_watched(api, name):
    """Create one object of each resource while a watch waits for it. Returns the new versions."""
    versions = {}
    for path, fields in FIELDS.items():
        start = version(api.call(path))
        with api.open(f"{path}?watch=1&fieldSelector=metadata.name={name}&resourceVersion={start}") as watch:
            created = api.create(path, name, **fields)
            event = json.loads(watch.readline())
        assert (event["type"], event["object"]) == ("ADDED", created)
        versions[path] = version(created)
    return versions


def uids(items):
    return [item["metadata"]["uid"] for item in items]


def all_above(later, earlier):
    return all(later[path] > earlier[path] for path in FIELDS)


def setup_and_command(heading):
    """A sample of docs/etcd.md, divided into its kvctl commands and its kube-apiserver command."""
    setup, name, flags = blocks("etcd.md", heading)[-1].partition("kube-apiserver")
    return setup, name + flags


def move_in(operator):
    """Returns the newest version of each resource, and the objects."""
    (by_snapshot, live), (verify,) = guide("From etcd"), guide("Verify")
    with operator.etcd():
        with operator.api_server(ON_ETCD) as api:
            api.create("/api/v1/namespaces", NAMESPACE)
            state = create_watched(api, "in-etcd"), list_objects(api)
        assert f"/registry/configmaps/{NAMESPACE}/in-etcd" in operator.run(f"{verify.strip()} || true")
        operator.run(by_snapshot)
        assert operator.run(verify) == ""
        operator.run(live.replace("k8s", "rehearsal").strip() + " --allow-stale")  # a lease may end meanwhile
        assert operator.run("kvctl --keyspace rehearsal export -").count("/in-etcd") == len(FIELDS)
    return state


def use_one_keyspace(operator, command, versions, objects):
    with operator.api_server(command) as api:
        assert list_objects(api) == objects
        newer = create_watched(api, "in-kvstore")
        assert all_above(newer, versions)
        return newer, list_objects(api)


def use_three_keyspaces(operator, command, versions, objects):
    with operator.api_server(command, "--etcd-compaction-interval=1s") as api:
        assert list_objects(api) == objects
        newer = create_watched(api, "overridden")
        assert all_above(newer, versions)
        for keyspace in PORTS:
            for owner, prefix in PREFIXES.items():
                names = [key.rpartition("/")[2] for key in operator.keys(keyspace, f"{prefix}{NAMESPACE}/")]
                assert names == (["in-etcd", "in-kvstore", "overridden"] if keyspace == owner else [])
        for number in range(60):  # as in a real cluster, leases get ahead of the main keyspace
            api.call(LEASES, {"metadata": {"name": f"node-{number}"}})
        newest = create_watched(api, "last")
        for port, revision in zip(PORTS.values(), newer.values(), strict=True):
            read = f"etcdctl --endpoints https://10.0.0.1:{port} get key --rev {revision} 2>&1 || true"
            eventually(lambda read=read: "has been compacted" in operator.run(read), what=f"{port} is compacted")
        return newest, list_objects(api)


def merge_into_etcd(operator, versions, objects):
    restore, mirror = guide("From several keyspaces")
    operator.run(restore)
    with operator.etcd():
        operator.run(mirror)
        with operator.api_server(ON_ETCD) as api:
            merged = list_objects(api)
            assert (merged[MAPS], merged[EVENTS]) == (objects[MAPS], [])
            assert uids(merged[LEASES]) == uids(objects[LEASES])
            assert min(map(version, merged[LEASES])) > max(versions.values())
            assert all_above({path: version(api.call(path)) for path in FIELDS}, versions)
            with api.open(f"{EVENTS}?watch=1&resourceVersion={versions[EVENTS]}") as watch:
                assert json.loads(watch.readline())["object"]["code"] == 410, "a watcher must list again"
            assert all_above(create_watched(api, "merged"), versions)


def round_trip(operator):
    setup, command = setup_and_command("Kubernetes")
    operator.run(setup)
    state = use_one_keyspace(operator, command, *move_in(operator))

    operator.run(*guide("Back to etcd"))
    with operator.etcd():
        assert operator.run(*guide("Verify")) == ""

    setup, overridden = setup_and_command("Several keyspaces")
    operator.run(setup)
    operator.run(*guide("Add an override"))
    command = overridden.replace("...", command.removeprefix("kube-apiserver").strip().removesuffix("..."))
    merge_into_etcd(operator, *use_three_keyspaces(operator, command, *state))


@pytest.mark.timeout(600)
async def test_kubernetes_keeps_its_objects_there_and_back(tmp_path):
    (certs := tmp_path / "certs").mkdir()
    (ca := make_ca()).write(certs, "ca")
    make_node(ca, "node", ["127.0.0.1"]).write(certs, "node")
    (tmp_path / "root-token").write_text("r" * 32)
    (tmp_path / "secret").write_text("s" * 32)
    flags = [
        *(f"--tls-ca={certs}/ca.crt", f"--tls-cert={certs}/node.crt", f"--tls-key={certs}/node.key"),
        *(f"--root-token-file={tmp_path}/root-token", f"--cluster-secret-file={tmp_path}/secret"),
    ]
    operator = Operator(tmp_path)
    async with ProcessCluster(tmp_path, flags=flags, etcd=list(PORTS)) as cluster:
        operator.variables["KVCTL_ENDPOINTS"] = ",".join(cluster.endpoints)
        for number in 1, 2, 3:
            for keyspace, port in PORTS.items():
                operator.addresses[f"10.0.0.{number}:{port}"] = cluster.etcd_address(f"n{number}", keyspace)
        await asyncio.to_thread(round_trip, operator)
