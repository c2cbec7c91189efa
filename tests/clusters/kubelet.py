"""Pretended nodes for a real control plane: what their kubelets and proxies do.

A container that ends starts again at once where its pod asks for that, without the pauses of
CrashLoopBackOff. A Service has one pod, which takes over the Service's address once it is ready.
"""

import contextlib
import dataclasses
import signal
import subprocess
import threading
import time
import urllib.error
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from tests.clusters.control_plane import ControlPlane
from tests.clusters.pod import NAMESPACE, Pod

NODES = "/api/v1/nodes"
CAPACITY = {"cpu": "16", "memory": "64Gi", "pods": "20", "nvidia.com/gpu": "8"}
LOOK_S = 0.5
HEARTBEAT_S = 3.0


@dataclasses.dataclass
class _Running:
    pod: Pod
    # The API server has this status of the pod.
    reported: object = None
    # The pod was found to be deleted at this time, on the monotonic clock.
    deleted_at: float | None = None
    pre_stop_hook: subprocess.Popen[bytes] | None = None
    has_got_sigterm: bool = False
    is_ready: bool = False


class Kubelet:
    """All nodes of the cluster. `pods` has every pod that has ever started on one, by its name."""

    def __init__(self, plane: ControlPlane) -> None:
        self._plane = plane
        self.pods: dict[str, Pod] = {}
        self._running: dict[str, _Running] = {}
        # These nodes have power. The set is replaced as a whole, since both threads read it.
        self._nodes: frozenset[str] = frozenset()
        self._lock = threading.Lock()
        self._is_over = threading.Event()

    def add_node(self, name: str) -> None:
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        ready = {"type": "Ready", "status": "True"}
        status = {"capacity": CAPACITY, "allocatable": CAPACITY, "conditions": [ready]}
        self._plane.request("POST", NODES, {"metadata": metadata, "status": status})
        self._nodes |= {name}

    def cut_power(self, node: str) -> None:
        """Let a node fall silent. Nobody reports that, and no connection is closed."""
        with self._lock:
            self._nodes -= {node}
            for running in list(self._running.values()):
                if running.pod.node == node:
                    running.pod.ip("link set eth0 down")
                    self._remove(running.pod)

    @contextlib.contextmanager
    def at_work(self) -> Iterator[None]:
        """Run the pods until the block ends, and then kill them."""
        # Starting pods may take long on a busy machine, and must not make the nodes look dead.
        threads = [threading.Thread(target=work) for work in (self._run, self._send_heartbeats)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._is_over.set()
            for thread in threads:
                thread.join()

    def _run(self) -> None:
        try:
            while not self._is_over.wait(LOOK_S):
                with self._lock:
                    self._look_at_pods()
        finally:
            for pod in self.pods.values():
                pod.kill()

    def _send_heartbeats(self) -> None:
        while not self._is_over.wait(HEARTBEAT_S):
            now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": now}
            for name in self._nodes:
                status = {"status": {"conditions": [ready]}}
                self._plane.request("PATCH", f"{NODES}/{name}/status", status)

    def _look_at_pods(self) -> None:
        listed = self._plane.request("GET", f"{NAMESPACE}/pods")["items"]
        manifests = {manifest["metadata"]["name"]: manifest for manifest in listed}
        for name in self._running.keys() - manifests.keys():
            # Somebody has deleted it by force.
            self._remove(self._running[name].pod)
        for manifest in listed:
            if manifest["spec"].get("nodeName") in self._nodes:
                # What the pod needs is not there yet, or it has changed meanwhile. So try again.
                with contextlib.suppress(urllib.error.HTTPError):
                    self._look_at(manifest)

    def _look_at(self, manifest: Any) -> None:
        name = manifest["metadata"]["name"]
        is_deleted = "deletionTimestamp" in manifest["metadata"]
        if manifest["status"]["phase"] in ("Succeeded", "Failed"):
            self._running.pop(name, None)
            if is_deleted:
                self._plane.request("DELETE", f"{NAMESPACE}/pods/{name}", {"gracePeriodSeconds": 0})
            return
        if name not in self.pods:
            self.pods[name] = Pod(self._plane, manifest)
            self.pods[name].connect()
        if name not in self._running:
            if not is_deleted:
                self.pods[name].start()
            self._running[name] = _Running(self.pods[name])
        running = self._running[name]
        pod = running.pod
        pod.manifest = manifest
        code = pod.exit_code
        policy = manifest["spec"]["restartPolicy"]
        if is_deleted:
            self._stop(running)
        elif code is not None and (policy == "Always" or (policy == "OnFailure" and code != 0)):
            running.is_ready = False
            pod.start()
            pod.restarts += 1
            code = None
        if code is None and not running.is_ready and pod.answers_probe():
            self._route_services_to(pod)
            running.is_ready = True
        self._report(running, code)

    def _stop(self, running: _Running) -> None:
        """Continue to terminate a deleted pod: its preStop hook, SIGTERM, and at last SIGKILL."""
        manifest = running.pod.manifest
        if running.deleted_at is None:
            running.deleted_at = time.monotonic()
            running.pre_stop_hook = running.pod.start_pre_stop_hook()
        is_hook_over = running.pre_stop_hook is None or running.pre_stop_hook.poll() is not None
        if (
            time.monotonic() - running.deleted_at
            > manifest["metadata"]["deletionGracePeriodSeconds"]
        ):
            running.pod.kill()
        elif is_hook_over and not running.has_got_sigterm:
            running.has_got_sigterm = True
            running.pod.signal(signal.SIGTERM)

    def _remove(self, pod: Pod) -> None:
        del self._running[pod.name]
        pod.kill()

    def _route_services_to(self, pod: Pod) -> None:
        labels = pod.manifest["metadata"].get("labels", {})
        for service in self._plane.request("GET", f"{NAMESPACE}/services")["items"]:
            selector = service["spec"].get("selector")
            address = service["spec"]["clusterIP"]
            if selector and selector.items() <= labels.items():
                pod.ip(f"address replace {address}/32 dev lo")
                self._plane.run("ip", "route", "replace", address, "via", pod.address)

    def _report(self, running: _Running, code: int | None) -> None:
        pod = running.pod
        is_ready = running.is_ready and code is None
        current = (code, is_ready, pod.restarts)
        if current == running.reported:
            return
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        phase = "Running"
        state: dict[str, object] = {"running": {"startedAt": now}}
        if code is not None:
            phase = "Failed" if code else "Succeeded"
            state = {"terminated": {"exitCode": code, "finishedAt": now}}
        container = {
            "name": pod.manifest["spec"]["containers"][0]["name"],
            "ready": is_ready,
            "restartCount": pod.restarts,
            "state": state,
            "image": "",
            "imageID": "",
        }
        status = {
            "phase": phase,
            "podIP": pod.address,
            "podIPs": [{"ip": pod.address}],
            "conditions": [{"type": "Ready", "status": str(is_ready)}],
            "containerStatuses": [container],
        }
        self._plane.request("PATCH", f"{NAMESPACE}/pods/{pod.name}/status", {"status": status})
        running.reported = current
