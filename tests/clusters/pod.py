"""One pod of a pretended node. It has one container, which runs in a sandbox (sandbox.py).

The pod has a network namespace with an address of its own, its volumes are mounted, and it runs as
the user and with the root that its manifest asks for. Every image is this Python, with the folder
`app` of the control plane on /app. Limits, liveness probes and network policies are ignored.
"""

import base64
import contextlib
import http.client
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.clusters.control_plane import API_HOST, API_PORT, ControlPlane
from tests.clusters.sandbox import python_folders, sandboxed

SOURCE = Path(__file__).parents[2] / "src"
NAMESPACE = "/api/v1/namespaces/default"
PROBE_S = 2.0


class Pod:
    """`manifest` is the pod as the API server had it last."""

    def __init__(self, plane: ControlPlane, manifest: Any) -> None:
        self._plane = plane
        self._number = next(plane.pod_numbers)
        self.manifest = manifest
        self.name: str = manifest["metadata"]["name"]
        self.node: str = manifest["spec"]["nodeName"]
        self.address = f"10.88.{self._number}.2"
        self.folder = plane.folder / "pods" / self.name
        self.restarts = 0
        (self._container,) = manifest["spec"]["containers"]
        self._variables: dict[str, str] = {}
        # This is the container's sandbox. `_started` also has those of earlier starts and of hooks.
        self._process: subprocess.Popen[bytes] | None = None
        self._started: list[subprocess.Popen[bytes]] = []

    def connect(self) -> None:
        """Make the pod's network, with a cable to the control plane's, which routes."""
        self.folder.mkdir(parents=True)
        self._network = self._plane.new_network().pid
        cable = f"pod{self._number}"
        router = f"10.88.{self._number}.1"
        outside = f"""
            link add {cable} type veth peer name eth0 netns {self._network}
            address add {router}/24 dev {cable}
            link set {cable} up
        """
        self._plane.run("ip", "-batch", "-", stdin=outside)
        address = f"address add {self.address}/24 dev eth0"
        self.ip(address, "link set eth0 up", f"route add default via {router}")

    def ip(self, *commands: str) -> None:
        """Run commands of `ip` in the pod's network."""
        self._plane.run(*self._in_network(), "ip", "-batch", "-", stdin="\n".join(commands))

    def start(self) -> None:
        """Start the container, for the first time or again."""
        self._process = self.execute(
            [*self._container["command"], *self._container.get("args", [])]
        )

    def start_pre_stop_hook(self) -> subprocess.Popen[bytes] | None:
        hooks = self._container.get("lifecycle")
        return self.execute(hooks["preStop"]["exec"]["command"]) if hooks else None

    def execute(self, words: list[str]) -> subprocess.Popen[bytes]:
        """Start a command with the container's network, volumes and variables. It writes to `log`."""
        spec = self.manifest["spec"]
        if not self._variables:
            # The Secret may be deleted while the pod still runs.
            self._variables = self._look_up_variables()
        variables = self._variables
        read_only = {folder: Path(folder) for folder in python_folders()}
        read_only |= {"/app": self._plane.folder / "app", "/etc/hosts": self._write_hosts()}
        command = sandboxed(
            [_expanded(word, variables) for word in words],
            user=spec["securityContext"]["runAsUser"],
            folder=self._container.get("workingDir", "/app"),
            writable={
                mount["mountPath"]: self.volume(mount["name"])
                for mount in self._container.get("volumeMounts", [])
            },
            read_only=read_only,
            has_read_only_root=self._container["securityContext"]["readOnlyRootFilesystem"],
            hostname=spec.get("hostname", self.name),
        )
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [*self._in_network(), *command],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._started.append(process)
        return process

    @property
    def exit_code(self) -> int | None:
        """The container's exit code, or None while it runs. One that never started counts as killed."""
        if self._process is None:
            return 128 + signal.SIGKILL
        code = self._process.poll()
        return 128 - code if code is not None and code < 0 else code

    @property
    def log(self) -> str:
        path = self.folder / "log"
        return path.read_text(errors="replace") if path.exists() else ""

    def signal(self, number: int) -> None:
        """Signal the container's first process. All others end with that one."""
        if self._process is not None:
            _signal_inside(self._process, number)

    def kill(self) -> None:
        """End all that runs in the pod, and wait for that."""
        for process in self._started:
            while process.poll() is None:
                # The sandbox may have no first process yet.
                _signal_inside(process, signal.SIGKILL)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(1.0)

    def answers_probe(self) -> bool:
        if "readinessProbe" not in self._container:
            return True
        probe = self._container["readinessProbe"]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}
        connection = http.client.HTTPConnection(self.address, ports[probe["port"]], PROBE_S)
        with contextlib.suppress(OSError), contextlib.closing(connection):
            connection.request("GET", probe["path"])
            return connection.getresponse().status == http.client.OK
        return False

    def _in_network(self) -> list[str]:
        return ["nsenter", f"--net=/proc/{self._network}/ns/net"]

    def _write_hosts(self) -> Path:
        """Write the file that stands in for the cluster's DNS."""
        hostname = self.manifest["spec"].get("hostname", self.name)
        lines = ["127.0.0.1 localhost", f"{self.address} {hostname}"]
        services = self._plane.request("GET", f"{NAMESPACE}/services")["items"]
        lines += [f"{each['spec']['clusterIP']} {each['metadata']['name']}" for each in services]
        path = self.folder / "hosts"
        path.write_text("\n".join(lines) + "\n")
        return path

    def volume(self, name: str) -> Path:
        """Return a volume's folder. That of a claim is shared, and outlives the pod."""
        (volume,) = [each for each in self.manifest["spec"]["volumes"] if each["name"] == name]
        folder = self.folder / name
        if claim := volume.get("persistentVolumeClaim"):
            path = f"{NAMESPACE}/persistentvolumeclaims/{claim['claimName']}"
            folder = self._plane.folder / self._plane.request("GET", path)["metadata"]["uid"]
        folder.mkdir(exist_ok=True)
        if "projected" in volume:
            account = f"{NAMESPACE}/serviceaccounts/{self.manifest['spec']['serviceAccountName']}"
            issued = self._plane.request("POST", f"{account}/token", {"spec": {}})
            (folder / "token").write_text(issued["status"]["token"])
            (folder / "ca.crt").write_text(self._plane.certificate.read_text())
        return folder

    def _look_up_variables(self) -> dict[str, str]:
        variables = {
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
            "PYTHONPATH": str(SOURCE),
            "KUBERNETES_SERVICE_HOST": API_HOST,
            "KUBERNETES_SERVICE_PORT": str(API_PORT),
            # All pods share the few cores of one machine.
            "OMP_NUM_THREADS": "1",
            "EVERSTEP_NO_STANDBY": "1",
        }
        for source in self._container.get("envFrom", []):
            variables |= self._secret(source["secretRef"]["name"])
        for entry in self._container.get("env", []):
            if "valueFrom" in entry:
                variables[entry["name"]] = self._look_up(entry["valueFrom"])
            else:
                variables[entry["name"]] = _expanded(entry.get("value", ""), variables)
        return variables

    def _secret(self, name: str) -> dict[str, str]:
        found = self._plane.request("GET", f"{NAMESPACE}/secrets/{name}")
        return {key: base64.b64decode(value).decode() for key, value in found["data"].items()}

    def _look_up(self, source: Any) -> str:
        if secret := source.get("secretKeyRef"):
            return self._secret(secret["name"])[secret["key"]]
        path = source["fieldRef"]["fieldPath"]
        if keyed := re.fullmatch(r"metadata\.(\w+)\['(.*)'\]", path):
            return self.manifest["metadata"][keyed[1]][keyed[2]]
        return {"status.podIP": self.address, "spec.nodeName": self.node}[path]


def _expanded(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)


def _signal_inside(sandbox: subprocess.Popen[bytes], number: int) -> None:
    if sandbox.poll() is not None:
        return
    children = Path(f"/proc/{sandbox.pid}/task/{sandbox.pid}/children")
    with contextlib.suppress(OSError):
        for child in children.read_text().split():
            os.kill(int(child), number)
