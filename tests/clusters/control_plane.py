"""A real Kubernetes control plane: etcd, the API server, the controllers and the scheduler.

It runs in a network namespace of its own, from which nothing outside can be reached. The thread
that starts it stays in that namespace until the end, and so do the threads that it starts.
"""

import contextlib
import itertools
import json
import os
import shutil
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.namespaces import inside
from tests.support.waiting import wait_until

# `make test-clusters` installs conda-forge's kubernetes-server, kubernetes-client and helm there.
TOOLS = Path(os.environ.get("KUBERNETES_TOOLS", Path(__file__).parents[2] / "build/kubernetes/bin"))
PATH = f"{TOOLS}:/usr/sbin:/usr/bin:/sbin:/bin"
PROGRAMS = ("etcd", "kube-apiserver", "kubectl", "helm", "bwrap", "ip", "openssl")
API_HOST = "10.88.0.1"
API_PORT = 6443
ADMIN_TOKEN = "the-admin-of-this-test"
# The others would have no work here, and would only load the machine.
CONTROLLERS = (
    "deployment",
    "garbage-collector",
    "job",
    "node-lifecycle",
    "persistentvolume-binder",
    "persistentvolume-protection",
    "persistentvolumeclaim-protection",
    "pod-garbage-collector",
    "replicaset",
    "serviceaccount",
    "taint-eviction",
)
# A silent node counts as lost after this time. A real cluster waits 50 s.
NODE_GRACE_S = 20
ANSWER_S = 120.0


class ControlPlane:
    """The control plane, with an administrator's clients. Its files and logs are in `folder`."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.certificate = folder / "apiserver.crt"
        # Each pod takes one of these for its address.
        self.pod_numbers = itertools.count(1)
        self._stack = stack
        self._kubeconfig = folder / "kubeconfig"
        self._environ = {"PATH": PATH, "HOME": str(folder), "KUBECONFIG": str(self._kubeconfig)}

    def run(self, *command: str, stdin: str = "") -> str:
        """Return what the command prints. Fail if it does."""
        done = subprocess.run(
            command,
            input=stdin,
            env=self._environ,
            capture_output=True,
            text=True,
            timeout=ANSWER_S,
        )
        assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"
        return done.stdout.strip()

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Call the API, which is much cheaper than kubectl. Raises OSError."""
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {ADMIN_TOKEN}", "Content-Type": f"application/{kind}"}
        data = None if body is None else json.dumps(body).encode()
        url = f"https://{API_HOST}:{API_PORT}{path}"
        request = urllib.request.Request(url, data, headers, method=method)
        with self._opener.open(request, timeout=ANSWER_S) as answer:
            is_json = answer.headers.get_content_type() == "application/json"
            return json.load(answer) if is_json else answer.read()

    def new_network(self) -> subprocess.Popen[bytes]:
        """Return a process that holds an empty network namespace until the control plane ends."""
        command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo && exec cat"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = self._stack.enter_context(subprocess.Popen(command, env=self._environ, **pipes))
        assert holder.stdout.readline(), "this kernel gives no network namespaces"
        return holder

    def start(self) -> None:
        self._stack.enter_context(inside(f"/proc/{self.new_network().pid}/ns/net"))
        self.run("ip", "address", "add", f"{API_HOST}/32", "dev", "lo")
        self.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        self._start("etcd", f"--data-dir={self.folder}/etcd")
        self._start_api_server()
        client = (f"--kubeconfig={self._kubeconfig}", "--leader-elect=false", "--secure-port=0")
        self._start(
            "kube-controller-manager",
            *client,
            f"--controllers={','.join(f'{name}-controller' for name in CONTROLLERS)}",
            "--node-monitor-period=1s",
            f"--node-monitor-grace-period={NODE_GRACE_S}s",
        )
        self._start("kube-scheduler", *client)
        self._wait_for("/api/v1/namespaces/default/serviceaccounts/default")
        # Pods that break the strictest of Kubernetes' security standards are refused.
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.request("PATCH", "/api/v1/namespaces/default", {"metadata": {"labels": labels}})
        root = {"metadata": {"name": "kube-root-ca.crt"}}
        self.request("POST", "/api/v1/namespaces/default/configmaps", root)

    def _start_api_server(self) -> None:
        key = self.folder / "apiserver.key"
        self.run(
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=api"),
            *("-addext", f"subjectAltName=IP:{API_HOST}"),
            *("-keyout", str(key), "-out", str(self.certificate)),
        )
        (self.folder / "users.csv").write_text(f"{ADMIN_TOKEN},admin,1,system:masters\n")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--bind-address={API_HOST}",
            f"--advertise-address={API_HOST}",
            f"--secure-port={API_PORT}",
            f"--tls-cert-file={self.certificate}",
            f"--tls-private-key-file={key}",
            f"--service-account-issuer=https://{API_HOST}",
            f"--service-account-key-file={self.certificate}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.96.0.0/16",
            f"--token-auth-file={self.folder}/users.csv",
            "--authorization-mode=RBAC",
            "--watch-cache=false",
        )
        server = f"https://{API_HOST}:{API_PORT}"
        cluster = {"server": server, "certificate-authority": str(self.certificate)}
        settings = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": ADMIN_TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self._kubeconfig.write_text(json.dumps(settings))
        self._kubeconfig.chmod(0o600)
        tls = ssl.create_default_context(cafile=self.certificate)
        self._opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
        )
        self._wait_for("/readyz")
        self._wait_for("/api/v1/namespaces/kube-node-lease")

    def _wait_for(self, path: str) -> None:
        def exists() -> bool:
            with contextlib.suppress(OSError):
                return bool(self.request("GET", path))
            return False

        wait_until(exists, ANSWER_S, what=f"{path}; see the logs in {self.folder}", every_s=0.25)

    def _start(self, program: str, *options: str) -> None:
        command = ["setpriv", "--pdeathsig=KILL", program, *options]
        with (self.folder / f"{program}.log").open("wb") as log:
            process = subprocess.Popen(command, env=self._environ, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    """Start one, or fail and say what is missing. All its processes have ended after the block."""
    missing = [program for program in PROGRAMS if shutil.which(program, path=PATH) is None]
    assert not missing, f"{', '.join(missing)} missing: `make test-clusters` installs them"
    assert os.geteuid() == 0, "a Kubernetes cluster of namespaces needs root"
    with contextlib.ExitStack() as stack:
        plane = ControlPlane(folder, stack)
        plane.start()
        yield plane
