"""A release whose pods are only records. The test reports their states, as a kubelet would."""

import contextlib

from kvstore.testing.polling import eventually

LONG_AGO = "2020-01-01T00:00:00Z"  # so that minReadySeconds has passed
REFUSAL = "another pod is down"


def set_status(plane, pod, **status):
    path = "/api/v1/namespaces/{namespace}/pods/{name}/status".format(**pod["metadata"])
    plane.call("PATCH", path, {"status": status})


class Release:
    def __init__(self, plane, namespace):
        self.plane, self.namespace = plane, namespace
        self._pods = f"/api/v1/namespaces/{namespace}/pods"

    def run(self, script):
        return self.plane.shell(script, self.namespace)

    def do(self, script):
        done = self.run(script)
        assert done.returncode == 0, done.stderr

    def stateful_set(self):
        return self.plane.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/kvstore")

    def budget(self):
        return self.plane.call("GET", f"/apis/policy/v1/namespaces/{self.namespace}/poddisruptionbudgets/kvstore")

    def pods(self):
        """Return the pods by ordinal."""
        return {int(pod["metadata"]["name"].rpartition("-")[2]): pod for pod in self.plane.pods(self.namespace)}

    def scheduled(self, number):
        return eventually(lambda: (pod := self.pods().get(number)) and "nodeName" in pod["spec"] and pod)

    def report(self, *numbers, ready):
        conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": LONG_AGO}]
        for number in numbers:
            set_status(self.plane, self.scheduled(number), phase="Running", conditions=conditions)

    def delete(self, number, query=""):
        return self.plane.request("DELETE", f"{self._pods}/kvstore-{number}?{query}")

    def delete_claim(self, number):
        """With its pod. This plane has no controller that would release the claim."""
        self.delete(number, "gracePeriodSeconds=0")
        path = f"/api/v1/namespaces/{self.namespace}/persistentvolumeclaims/data-kvstore-{number}"
        self.plane.call("PATCH", path, {"metadata": {"finalizers": None}})
        self.plane.call("DELETE", path)

    def evict(self, number):
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"kvstore-{number}"}}
        return self.plane.request("POST", f"{self._pods}/kvstore-{number}/eviction", body)[0]

    def await_protection(self, number):
        """The budget and the API server's caches take a moment to follow."""
        eventually(lambda: REFUSAL in self.delete(number, "dryRun=All")[1], what=f"kvstore-{number} is protected")

    def stopping(self):
        """The pods that are terminating, once the controller has acted on the current specification."""
        eventually(
            lambda: (one := self.stateful_set())["status"]["observedGeneration"] == one["metadata"]["generation"]
        )
        return [number for number, pod in self.pods().items() if "deletionTimestamp" in pod["metadata"]]

    def replace(self, number, *, ready):
        """Ends a pod's termination, and starts its successor."""
        assert self.delete(number, "gracePeriodSeconds=0")[0] == 200
        self.report(number, ready=ready)

    def roll(self, *numbers, ready=True):
        """These pods stop, in this order and one at a time."""
        for number in numbers:
            assert eventually(self.stopping, what=f"kvstore-{number} stops") == [number]
            self.replace(number, ready=ready)

    def is_current(self):
        revisions = {pod["metadata"]["labels"]["controller-revision-hash"] for pod in self.pods().values()}
        return not self.stopping() and revisions == {self.stateful_set()["status"]["updateRevision"]}

    @contextlib.contextmanager
    def job_of_upgrade(self, job, values):
        """Yields Helm's process and the Job's pod, whose end the caller reports. Then it waits for Helm."""
        name = f"kvstore-{job}"
        earlier = [pod["metadata"]["name"] for pod in self.plane.pods(self.namespace, name)]

        def new_pods():
            assert helm.poll() is None, helm.communicate()[0]
            return [pod for pod in self.plane.pods(self.namespace, name) if pod["metadata"]["name"] not in earlier]

        with self.plane.installing(self.namespace, values) as helm:
            (pod,) = eventually(new_pods)
            yield helm, pod
            helm.communicate()
