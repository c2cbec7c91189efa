"""Marks this pod's node as excluded, using the Kubernetes API and the pod's service account.

With `--cordon-nodes`, the agent does this before it exits, if the job has excluded its machine.

A taint keeps new pods off the node. A node condition gives the reason, for people and repair tools.
The account needs `get` and `patch` on `nodes`, and `patch` on `nodes/status`.
"""

import contextlib
import dataclasses
import email.utils
import http.client
import json
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

from everstep.core.commands import shell_command
from everstep.errors import ConfigError
from everstep.settings import spelling
from everstep.settings.config import count_in

SERVICE_ACCOUNT_DIR = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TAINT = "everstep/excluded"
CONDITION = "EverstepExcluded"
REQUEST_TIMEOUT_S = 10.0
# The maximum number of tries for an update that conflicts with another client's update of the node.
TRIES_MAX = 5


class _Conflict(OSError):
    """The node has changed since it was read."""


@dataclasses.dataclass(frozen=True)
class KubernetesNode:
    """The node with this name, at the API server on `host` and `port`."""

    name: str
    host: str
    port: int

    @classmethod
    def of_this_pod(cls, name: str, environ: Mapping[str, str]) -> KubernetesNode:
        """Find the API server from the pod's standard environment variables.

        Raises ConfigError if the pod has no service account.
        """
        if not (SERVICE_ACCOUNT_DIR / "token").is_file():
            raise ConfigError(
                "--cordon-nodes needs a service account, and there is none in "
                f"{SERVICE_ACCOUNT_DIR}: set the pod's serviceAccountName, and "
                "`automountServiceAccountToken: true`"
            )
        host = spelling.variable(environ, "KUBERNETES_SERVICE_HOST")
        port = count_in(environ, "KUBERNETES_SERVICE_PORT") or http.client.HTTPS_PORT
        return cls(name, host, port)

    def cordon(self, reason: str) -> None:
        """Set the taint, and then the condition. Raises OSError."""
        for _ in range(TRIES_MAX - 1):
            with contextlib.suppress(_Conflict):
                self._set_taint_and_condition(reason)
                return
        # In the last try a conflict is raised to the caller.
        self._set_taint_and_condition(reason)

    def cordon_command(self, reason: str) -> str:  # noqa: ARG002
        """Return the command with which a person can set the taint. It omits the reason."""
        return shell_command("kubectl", "taint", "nodes", self.name, f"{TAINT}:NoSchedule")

    def undo_command(self) -> str:
        """Return the command that removes the taint. kubectl reads a final "-" as "remove"."""
        return shell_command("kubectl", "taint", "nodes", self.name, f"{TAINT}-")

    def _set_taint_and_condition(self, reason: str) -> None:
        node, server_time = self._request("GET", subresource="")
        taints = node["spec"].get("taints", [])
        if all(taint["key"] != TAINT for taint in taints):
            # A patch replaces the whole list of taints. With `resourceVersion`, the patch fails
            # instead of overwriting a concurrent change.
            version = {"resourceVersion": node["metadata"]["resourceVersion"]}
            taints = [*taints, {"key": TAINT, "effect": "NoSchedule"}]
            self._request(
                "PATCH", subresource="", patch={"metadata": version, "spec": {"taints": taints}}
            )
        condition = {
            "type": CONDITION,
            "status": "True",
            "reason": "ExcludedFromJob",
            "message": reason,
            "lastHeartbeatTime": server_time,
            "lastTransitionTime": server_time,
        }
        # Kubernetes merges conditions by their type, so the others stay.
        self._request("PATCH", "/status", {"status": {"conditions": [condition]}})

    def _request(
        self, method: str, subresource: str, patch: object = None
    ) -> tuple[dict[str, Any], str]:
        """Send one request, and return the node object and the server's time.

        The local time is not used, since the clock of a faulty machine may be wrong.
        """
        # Kubernetes renews the token in this file, so it is read for each request.
        token = (SERVICE_ACCOUNT_DIR / "token").read_text(encoding="utf-8").strip()
        headers = {
            "Authorization": f"Bearer {token}",
            "Content-Type": "application/strategic-merge-patch+json",
        }
        path = f"/api/v1/nodes/{quote(self.name, safe='')}{subresource}"
        tls = ssl.create_default_context(cafile=SERVICE_ACCOUNT_DIR / "ca.crt")
        connection = http.client.HTTPSConnection(
            self.host, self.port, timeout=REQUEST_TIMEOUT_S, context=tls
        )
        try:
            with contextlib.closing(connection):
                connection.request(method, path, json.dumps(patch) if patch else None, headers)
                response = connection.getresponse()
                answer: dict[str, Any] = json.loads(response.read())
            server_time = email.utils.parsedate_to_datetime(response.headers["Date"])
        except (http.client.HTTPException, ValueError) as error:
            raise OSError(
                f"{self.host} does not respond like a Kubernetes API server: {error!r}"
            ) from error
        if response.status == http.client.CONFLICT:
            raise _Conflict(answer.get("message"))
        if response.status != http.client.OK:
            raise OSError(answer.get("message") or response.reason)
        return answer, server_time.strftime("%Y-%m-%dT%H:%M:%SZ")
