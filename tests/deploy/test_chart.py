"""What the Helm chart renders and refuses. test_kubernetes.py installs it."""

import http.server
import json
import os
import ssl
import subprocess
import sys

import pytest
import yaml

from kvstore import __version__
from kvstore.base.limits import GIB, MIB
from kvstore.cli.server.settings import SETTINGS
from kvstore.cli.sizes import parse_size
from kvstore.testing.secure import secure_flags
from tests.deploy.chart import CHART, MANIFEST, ROOT, ZONE, needs, render, serving, template

pytestmark = needs("helm")


def pod_of(workload):
    return workload["spec"]["template"]["spec"]


def bucket(**s3):
    return {"archive": {"enabled": True, "s3": {"url": "s3://backups"} | s3}}


def test_the_manifest_is_current(tmp_path):
    subprocess.run(["make", "manifest", f"MANIFEST={tmp_path}/new"], cwd=ROOT, capture_output=True, check=True)
    new, stored = (list(yaml.safe_load_all(path.read_text())) for path in (tmp_path / "new", MANIFEST))
    assert stored == new, "run make manifest"


def test_the_chart_has_the_version_of_the_package():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__


def test_the_schema_allows_only_settings_that_exist():
    """A node ignores unknown variables."""
    schema = json.loads((CHART / "values.schema.json").read_text())
    assert set(schema["properties"]["settings"]["properties"]) <= {setting.name for setting in SETTINGS}


def test_the_schema_names_each_bad_value():
    done = template(
        {
            "replica": 5,
            "replicas": 2,
            "replicationFactor": 4,
            "maxUnavailable": 3,
            "zones": {"source": "auto"},
            "storage": {"size": "20GB"},
            "settings": {"electon-ms": 2000},
            "etcd": {"listeners": [{"name": "etcd", "port": 80}]},
            "archive": {"retain": "a week", "s3": {"url": "bucket/prefix"}},
        }
    )
    assert done.returncode == 1
    named = "replica replicas replicationFactor maxUnavailable source size electon-ms port retain url"
    assert [word for word in named.split() if f"{word}'" not in done.stderr] == [], done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"name": "kv.store"}, "cannot name a Service"),
        ({"replicationFactor": 5}, "needs at least 5 replicas"),
        ({"replicas": 9, "maxUnavailable": 2}, "set replicationFactor to 5 or 7"),
        ({"zones": {"source": "pod", "label": "rack"}}, "works only with"),
        ({"podLabels": {"app.kubernetes.io/name": "other"}}, "selects the pods"),
        ({"podLabels": {ZONE: "a"}}, "comes from the pod's Node"),
        ({"port": 2379}, "2379 is used twice"),
        ({"archive": {"enabled": True}}, "exactly one of volume.size"),
        ({"archive": {"enabled": True, "standby": True, "volume": {"size": "1Gi"}}}, "the other site's s3.url"),
        (bucket(), "exactly one of credentialsSecret"),
        (bucket(credentialsSecret="aws", instanceRole=True), "exactly one of credentialsSecret"),
        (bucket(instanceRole=True, caSecret="ca", endpoint="http://s3"), "an endpoint that uses https"),
        ({"monitoring": {"podMonitor": {"enabled": True}}}, "tokenSecret is required"),
    ],
)
def test_conflicting_values_are_refused(values, message):
    done = template(values)
    assert done.returncode == 1
    assert message in done.stderr


@pytest.mark.parametrize(
    ("values", "budget"),
    [
        ({}, GIB),
        ({"resources": {"requests": {"memory": 2 * GIB}}}, 2 * GIB),
        ({"resources": {"requests": {"memory": "128Mi"}}}, 256 * MIB),
        ({"resources": {"requests": {"memory": "260Mi"}}}, 260 * MIB),
        ({"resources": {"requests": {"memory": "260M"}}}, 256 * MIB),
        ({"resources": {"requests": None}}, None),
        ({"resources": {"limits": {"memory": "2Gi"}}}, None),
        ({"resources": {"limits": {"memory": "2Gi"}}, "settings": {"memory": "512MiB"}}, 512 * MIB),
    ],
)
def test_the_budget_follows_the_request_unless_the_cgroup_has_a_limit(values, budget):
    (container,) = render(values)["StatefulSet/kvstore"]["spec"]["template"]["spec"]["containers"]
    found = [parse_size(one["value"]) for one in container["env"] if one["name"] == "KVSTORE_MEMORY"]
    assert found == ([budget] if budget else [])


def test_the_users_affinity_is_kept_beside_the_charts():
    key, rule = (
        "preferredDuringSchedulingIgnoredDuringExecution",
        {"weight": 1, "podAffinityTerm": {"topologyKey": "r"}},
    )
    given = {"nodeAffinity": {key: []}, "podAntiAffinity": {key: [rule]}}
    affinity = pod_of(render({"affinity": given})["StatefulSet/kvstore"])["affinity"]
    assert affinity["podAntiAffinity"][key].pop()["podAffinityTerm"]["topologyKey"] == ZONE
    assert affinity == given


def test_only_the_init_containers_have_an_api_token():
    objects = render({})
    pod = pod_of(objects["StatefulSet/kvstore"])
    assert pod["automountServiceAccountToken"] is False
    (token,) = [volume["name"] for volume in pod["volumes"] if "serviceAccountToken" in str(volume)]
    containers = pod["initContainers"] + pod["containers"]
    holders = [one["name"] for one in containers if token in [mount["name"] for mount in one["volumeMounts"]]]
    assert holders == ["zone", "first-start"]
    assert objects["Role/kvstore-first-start"]["rules"] == [
        {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["kvstore-first-start"], "verbs": ["patch"]}
    ]
    assert objects["ClusterRole/kvstore:db:kvstore"]["rules"] == [
        {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}
    ]


def test_pods_can_do_without_the_api_server():
    objects = render({"zones": {"source": "none"}, "rememberFirstStart": False})
    pod = pod_of(objects["StatefulSet/kvstore"])
    assert not [name for name in objects if "Role" in name or "first-start" in name]
    assert pod["serviceAccountName"] == "default" and "initContainers" not in pod
    assert "first-volume" not in str(pod), "nothing would create it"


def test_the_follower_is_no_node_and_runs_alone():
    s3 = {"url": "s3://backups/db", "credentialsSecret": "aws"}
    objects = render({"archive": {"enabled": True, "tokenSecret": "archiver", "s3": s3}})
    follower = objects["Deployment/kvstore-archive"]
    assert (follower["spec"]["replicas"], follower["spec"]["strategy"]) == (1, {"type": "Recreate"})
    labels = follower["spec"]["template"]["metadata"]["labels"]
    assert not objects["Service/kvstore"]["spec"]["selector"].items() <= labels.items()
    (container,), (client, _scratch) = pod_of(follower)["containers"], pod_of(follower)["volumes"]
    assert container["command"] == ["kvctl", "archive", "follow", s3["url"], "--interval=30"]
    assert pod_of(follower)["terminationGracePeriodSeconds"] >= 30
    assert container["envFrom"] == [{"secretRef": {"name": "aws"}}]
    sources = [source["secret"] for source in client["projected"]["sources"]]
    keys = [(source["name"], item["key"]) for source in sources for item in source["items"]]
    assert keys == [("kvstore", "ca.crt"), ("archiver", "token")]


def test_the_follower_gets_the_options_that_were_set():
    objects = render({"archive": {"enabled": True, "volume": {"size": "1Gi"}, "retain": "30d", "adopt": True}})
    (container,) = pod_of(objects["Deployment/kvstore-archive"])["containers"]
    assert container["command"][5:] == ["--retain=30d", "--adopt"]


def test_a_standby_applies_the_archive_that_it_will_write():
    objects = render({"archive": {"enabled": True, "standby": True, "volume": {"existingClaim": "shared"}}})
    (container,) = pod_of(objects["Deployment/kvstore-archive"])["containers"]
    assert container["command"][:3] == ["kvctl", "standby", "follow"]
    assert container["command"][5:] == ["--and-archive"]
    (node,) = pod_of(objects["StatefulSet/kvstore"])["containers"]
    assert {"name": "KVSTORE_INITIAL_ROLE", "value": "standby"} in node["env"]


def test_the_packaged_chart_has_the_rules_and_dashboards_of_deploy(tmp_path):
    subprocess.run(["helm", "package", CHART, "--kubeconfig=/dev/null"], cwd=tmp_path, capture_output=True, check=True)
    (package,) = tmp_path.iterdir()
    monitoring = {"rules": {"enabled": True}, "dashboards": {"enabled": True, "datasourceUid": "mine"}}
    objects = render({"monitoring": monitoring}, chart=package)
    rules = yaml.safe_load((ROOT / "deploy/prometheus/alerts.yml").read_text())
    assert objects["PrometheusRule/kvstore"]["spec"] == rules
    assert {name: json.loads(text) for name, text in objects["ConfigMap/kvstore-dashboards"]["data"].items()} == {
        f"kvstore-{path.name}": json.loads(path.read_text().replace('"kvstore-prometheus"', '"mine"'))
        for path in (ROOT / "deploy/grafana/dashboards").glob("*.json")
    }


class ApiServer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(403 if self.command == self.server.refused else 200)
        self.end_headers()
        metadata = {"generation": 7, "managedFields": [], "labels": {ZONE: "a"}}
        found = {"metadata": metadata, "spec": {"replicas": 4, "maxUnavailable": 1}}
        self.wfile.write(json.dumps(found).encode())

    def do_PATCH(self):
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with self.server.calls.open("a") as calls:
            for key, value in patch.get("data", patch.get("metadata", {}).get("annotations", {})).items():
                print("-", key, value, file=calls)
        self.do_GET()


def prepare(folder, zones, *, fails="never", down=(), refused=None, pods=4):
    """Scales down to three nodes against a scripted kvctl. Returns the result and the changes that were requested."""
    members = [{"name": f"kvstore-{number}", "labels": {"zone": zone}} for number, zone in enumerate(zones)]
    members = [one | {"state": "dead" if one["name"] in down else "alive"} for one in members]
    (folder / "kvctl").write_text(
        f"#!/bin/sh\nshift 2; echo $* >> calls; case $* in *'{fails}'*) exit 1;; esac; echo '{json.dumps(members)}'\n"
    )
    (folder / "kvctl").chmod(0o700)
    script = ["-BES", CHART / "files/prepare.py"]  # only an upgrade of a running release renders it
    done = beside_api_server(folder, *script, "kvstore", str(pods), "3", "1", "1", "60", folder, refused=refused)
    return done, [" ".join(line.split()[1:4]) for line in (folder / "calls").read_text().splitlines()[1:]]


def init_script(name):
    """Python's arguments for the script of an init container, as the chart renders it."""
    (container,) = [one for one in pod_of(render({})["StatefulSet/kvstore"])["initContainers"] if one["name"] == name]
    return ["-IS", *container["command"][1:]]


def beside_api_server(folder, *arguments, refused, host="127.0.0.1"):
    """Runs Python with one of the chart's scripts. `folder` gets its credentials, and the file `calls`."""
    (folder / "calls").touch()
    (folder / "token").touch()
    secure_flags(folder / "tls", [host])
    (folder / "ca.crt").symlink_to("tls/ca.crt")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(folder / "tls/node.crt", folder / "tls/node.key")
    with serving(ApiServer, tls, host) as api:
        api.refused, api.calls = refused, folder / "calls"
        variables = {"KUBERNETES_SERVICE_HOST": host, "KUBERNETES_SERVICE_PORT": str(api.server_port)}
        variables |= {"PATH": f"{folder}:{os.defpath}", "NAMESPACE": "db"}
        return subprocess.run([sys.executable, *arguments], cwd=folder, env=variables, capture_output=True, text=True)


@pytest.mark.medium
@pytest.mark.parametrize(("refused", "zones"), [(None, ["a\n"]), ("GET", [])])
@pytest.mark.parametrize("api", ["127.0.0.1", "::1"])
def test_a_pod_reads_the_zone_of_its_node(tmp_path, refused, zones, api):
    done = beside_api_server(tmp_path, *init_script("zone"), "host", ZONE, ".", "zone", refused=refused, host=api)
    assert [path.read_text() for path in tmp_path.glob("zone")] == zones, done.stderr
    assert (done.returncode, "HTTP 403" in done.stderr) == ((1, True) if refused else (0, False))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("pod", "present", "refused", "starts", "may_found"),
    [
        ("kvstore-0", ["started/kvstore-1"], None, True, True),
        ("kvstore-0", ["started/kvstore-0"], "PATCH", True, False),  # it has lost its volume
        ("kvstore-10", [], "PATCH", True, False),
        ("kvstore-0", [], "PATCH", False, True),
        ("kvstore-0", ["volume/data"], "PATCH", True, True),  # an upgrade
    ],
)
def test_only_a_founders_first_volume_may_form_a_cluster(tmp_path, pod, present, refused, starts, may_found):
    for name in ("started", "volume", *present):
        (tmp_path / name).mkdir()
    done = beside_api_server(
        tmp_path, *init_script("first-start"), pod, "map", ".", "started", "volume", refused=refused
    )
    assert (done.returncode == 0, (tmp_path / "volume/first-volume").exists()) == (starts, may_found), done.stderr
    assert (tmp_path / "calls").read_text() == (f"- {pod} started\n" if may_found else "")
    assert ("HTTP 403" in done.stderr) == bool(refused and may_found)


def test_scaling_down_keeps_three_zones(tmp_path):
    done, changes = prepare(tmp_path, "aabbc")
    assert (done.returncode, changes) == (1, [])
    assert "more than 1 of the first 3 nodes: {'a': 2, 'b': 1}" in done.stderr


def test_scaling_down_needs_every_remaining_node(tmp_path):
    done, changes = prepare(tmp_path, "abcab", down=("kvstore-0", "kvstore-4"))
    assert (done.returncode, changes, done.stderr) == (1, [], "bring back kvstore-0 before scaling down\n")


def test_scaling_down_is_permitted_last(tmp_path):
    done, changes = prepare(tmp_path, "abca")
    assert done.returncode == 0
    assert changes[2:] == ["kvstore/removed true", "remove kvstore-3 --yes", "kvstore/prepared 7:3"]


def test_nothing_is_drained_without_the_api_server(tmp_path):
    done, changes = prepare(tmp_path, "abca", refused="GET")
    assert (done.returncode, changes, "HTTP 403" in done.stderr) == (1, [], True)


def test_nothing_is_drained_if_the_stateful_set_was_scaled_meanwhile(tmp_path):
    done, changes = prepare(tmp_path, "abcab", pods=5)
    assert (done.returncode, changes, "no longer has 5 pods" in done.stderr) == (1, [], True)


def test_nothing_is_removed_once_helm_has_taken_the_role_away(tmp_path):
    done, changes = prepare(tmp_path, "abca", refused="PATCH")
    assert (done.returncode, [one for one in changes if one.startswith("remove")]) == (1, [])


def test_no_node_is_removed_until_all_are_drained(tmp_path):
    done, changes = prepare(tmp_path, "abcab", fails="kvstore-4 --wait")
    assert changes == ["drain kvstore-3", "drain kvstore-4", "drain kvstore-3 --wait", "drain kvstore-4 --wait"]
    assert done.returncode == 1
    assert "undrain for each of: kvstore-3 kvstore-4" in done.stderr
