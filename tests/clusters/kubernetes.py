"""A Kubernetes cluster on this machine, as tests use it: a real control plane, and five nodes."""

import base64
import contextlib
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from everstep.errors import LighthouseUnreachable
from everstep.link.operate import lighthouse_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.clusters.control_plane import ControlPlane
from tests.clusters.exact_job import EXAMPLE, RUN_SLOWLY
from tests.clusters.kubelet import Kubelet
from tests.clusters.pod import NAMESPACE, Pod
from tests.support.waiting import wait_until

EXAMPLES = Path(__file__).parents[2] / "examples"
NODES = ("n1", "n2", "n3", "n4", "n5")
# Pods import torch on a machine that does other things, too.
DEADLINE_S = 240.0
LOG_SHOWN_CHARS = 2500
# The example's script gets a pause in each step. It would otherwise keep all cores busy.
END_OF_STEP = "            scheduler.step()\n"
PAUSE = "            __import__('time').sleep(0.05)\n"
# These kinds are deleted after a test. What makes pods goes before the pods.
MADE_BY_TESTS = (
    "jobs,deployments,replicasets",
    "pods,services,secrets,networkpolicies,persistentvolumeclaims,persistentvolumes,nodes",
)
CHART = str(EXAMPLES / "kubernetes/chart")


class Kubernetes:
    """The cluster. All objects are in the namespace `default`."""

    def __init__(self, plane: ControlPlane, kubelet: Kubelet) -> None:
        self.plane = plane
        self.kubelet = kubelet

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return self.plane.run("kubectl", *arguments, stdin=stdin)

    def apply(self, manifest: object) -> None:
        self.kubectl("apply", "--filename=-", stdin=json.dumps(manifest))

    def pods(self, prefix: str) -> list[Pod]:
        """Return the pods whose names begin so and that have started, the oldest first."""
        return [pod for pod in list(self.kubelet.pods.values()) if pod.name.startswith(prefix)]

    def living(self, prefix: str) -> Pod:
        (pod,) = [pod for pod in self.pods(prefix) if pod.exit_code is None]
        return pod

    def listed_pods(self) -> dict[str, Any]:
        """Return the pods that the API server knows, by their names."""
        listed = self.plane.request("GET", f"{NAMESPACE}/pods")["items"]
        return {pod["metadata"]["name"]: pod for pod in listed}

    def tainted_nodes(self) -> list[str]:
        nodes = self.plane.request("GET", "/api/v1/nodes")["items"]
        return [node["metadata"]["name"] for node in nodes if node["spec"].get("taints")]

    def job_is(self, name: str, condition: str) -> bool:
        job = self.plane.request("GET", f"/apis/batch/v1/namespaces/default/jobs/{name}")
        return any(each["type"] == condition for each in job["status"].get("conditions", []))

    def target(self, service: str, secret: str, job: str) -> LinkTarget:
        """Return how to reach a job at the lighthouse of this Service."""
        spec = self.plane.request("GET", f"{NAMESPACE}/services/{service}")["spec"]
        token = self.plane.request("GET", f"{NAMESPACE}/secrets/{secret}")["data"]["token"]
        return LinkTarget(
            url=f"http://{spec['clusterIP']}:{spec['ports'][0]['port']}",
            credentials=Credentials(job_id=job, token=base64.b64decode(token)),
            connect_timeout_s=5.0,
        )

    def wait(self, what: str, predicate: Callable[[], object]) -> None:
        """Wait for it, or fail with the end of every pod's log."""
        try:
            wait_until(predicate, DEADLINE_S, what=what, every_s=0.5)
        except AssertionError as error:
            logs = [f"--- {pod.name}\n{pod.log[-LOG_SHOWN_CHARS:]}" for pod in self.pods("")]
            events = self.kubectl("get", "pods,events")
            raise AssertionError("\n".join([str(error), *logs, events])) from None

    def wait_for_training(self, target: LinkTarget, groups: int, after_step: int = 0) -> int:
        """Wait until so many groups train beyond this step, and return their step."""
        summary: dict[str, Any] = {}

        def trains() -> bool:
            with contextlib.suppress(LighthouseUnreachable, KeyError):
                job = lighthouse_status(target)["jobs"][target.credentials.job_id]
                summary.update(job["summary"])
                return summary["training"] == groups and (summary["step"] or 0) > after_step
            return False

        self.wait(f"{groups} groups train beyond step {after_step}", trains)
        return summary["step"]


@contextlib.contextmanager
def kubernetes_cluster(plane: ControlPlane) -> Iterator[Kubernetes]:
    """Give the control plane its nodes and three volumes, and empty it again after the block.

    Every image has the scripts of the Containerfile, and run_slowly.py.
    """
    script = (EXAMPLES / "train.py").read_text()
    assert script.count(END_OF_STEP) == 1
    (plane.folder / "app").mkdir(exist_ok=True)
    (plane.folder / "app/train.py").write_text(script.replace(END_OF_STEP, END_OF_STEP + PAUSE))
    for path in (EXAMPLE, RUN_SLOWLY, RUN_SLOWLY.with_name("resizable_job.py")):
        shutil.copy(path, plane.folder / "app")
    volumes = [("ReadWriteOnce", "1Gi"), ("ReadWriteMany", "2Ti"), ("ReadWriteMany", "2Ti")]
    for number, (mode, size) in enumerate(volumes):
        spec = {"capacity": {"storage": size}, "accessModes": [mode], "hostPath": {"path": "/no"}}
        volume = {"metadata": {"name": f"volume-{number}"}, "spec": spec}
        plane.request("POST", "/api/v1/persistentvolumes", volume)
    kubelet = Kubelet(plane)
    try:
        with kubelet.at_work():
            for node in NODES:
                kubelet.add_node(node)
            cluster = Kubernetes(plane, kubelet)
            cluster.wait("all nodes are ready", lambda: not cluster.tainted_nodes())
            yield cluster
    finally:
        for kinds in MADE_BY_TESTS:
            plane.run("kubectl", "delete", kinds, "--all", "--force", "--grace-period=0")
        rights = "clusterroles,clusterrolebindings,serviceaccounts"
        plane.run("kubectl", "delete", rights, "--selector=app.kubernetes.io/name=everstep")
