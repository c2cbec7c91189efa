"""examples/kubernetes without a cluster: its manifests are valid, and its containers' commands train.

Built by a real kustomize: the one in kubectl, as `kubectl apply -k` uses it.
"""

import importlib
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

pytestmark = pytest.mark.extra

EXAMPLE = Path(__file__).parents[2] / "examples/kubernetes"
TRAIN = """
import os
print("trains: group {REPLICA_GROUP_ID}, rank {RANK} of {WORLD_SIZE}".format_map(os.environ))
"""


def test_one_line_gives_every_pod_the_users_image_and_changes_nothing_else(tmp_path: Path) -> None:
    assert shutil.which("kubectl") is not None, (
        "kubectl is missing: apt-get install kubernetes-client"
    )
    shutil.copytree(EXAMPLE, tmp_path / "mine")
    settings = tmp_path / "mine/kustomization.yaml"
    changed = settings.read_text().replace(
        "newName: registry.example.com/everstep", "newName: gpu.example.org/mine"
    )
    settings.write_text(changed)
    built = subprocess.run(
        ["kubectl", "kustomize", settings.parent], capture_output=True, text=True, timeout=60.0
    )
    assert built.returncode == 0, built.stderr
    written = "---\n".join(
        (EXAMPLE / name).read_text() for name in yaml.safe_load(changed)["resources"]
    )
    wanted = written.replace("registry.example.com/everstep:latest", "gpu.example.org/mine:latest")
    assert wanted.count("gpu.example.org/mine") == 2
    assert _by_kind(built.stdout) == _by_kind(wanted)


def test_the_manifests_are_valid_in_every_field() -> None:
    validator = importlib.import_module("kubernetes_validate")  # not in the environment of mypy
    documents = _by_kind((EXAMPLE / "lighthouse.yaml").read_text())
    # a JobSet has no schema there
    documents["Job"] = {"apiVersion": "batch/v1", "kind": "Job", "spec": _job()["spec"]}
    for document in documents.values():
        validator.validate(document, "1.31", strict=True)


def test_the_containers_commands_train_as_they_stand(tmp_path: Path) -> None:
    """But for the GPUs. A lighthouse and the two pods of a group, in a network and with host names of their own."""
    lighthouse = _by_kind((EXAMPLE / "lighthouse.yaml").read_text())["Deployment"]["spec"][
        "template"
    ]["spec"]
    agents = [
        _command(_job()["spec"]["template"]["spec"], index).replace("=gpu", "=2")
        for index in range(2)
    ]
    probe = lighthouse["containers"][0]["readinessProbe"]["httpGet"]["path"]
    script = f"""
        mount --bind hosts /etc/hosts && ip link set lo up || exit
        {_command(lighthouse).replace("/state", "state")} &
        {agents[0]} & first=$!
        {agents[1]} && wait $first &&
        python -c 'import urllib.request; urllib.request.urlopen("http://everstep-lighthouse:29520{probe}")'
    """
    (tmp_path / "hosts").write_text("127.0.0.1 localhost everstep-lighthouse\n")
    (tmp_path / "train.py").write_text(TRAIN)
    alone = ("unshare", "--net", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [*alone, "bash", "-c", script],
        cwd=tmp_path,
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
        timeout=120.0,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    said = sorted(
        line.partition("trains: ")[2] for line in done.stdout.splitlines() if "trains: " in line
    )
    assert said == [f"group 0, rank {rank} of 4" for rank in range(4)]


def _job() -> Any:
    (replicated,) = yaml.safe_load((EXAMPLE / "jobset.yaml").read_text())["spec"]["replicatedJobs"]
    return replicated["template"]


def _command(pod: Any, index: int = 0) -> str:
    """Of the pod's one container, with the variables that Kubernetes would give it."""
    (container,) = pod["containers"]
    given = {
        "EVERSTEP_TOKEN": "a token of 32 characters or more",
        "REPLICA_GROUP_ID": "0",
        "POD_IP": f"127.0.0.{index + 2}",
    }
    variables = {
        entry["name"]: entry.get("value") or given[entry["name"]] for entry in container["env"]
    }
    variables["JOB_COMPLETION_INDEX"] = str(index)
    settings = [f"{name}={value}" for name, value in variables.items()]
    arguments = [argument.replace("$(POD_IP)", given["POD_IP"]) for argument in container["args"]]
    return shlex.join(["env", *settings, *container["command"], *arguments])


def _by_kind(text: str) -> dict[str, Any]:
    return {document["kind"]: document for document in yaml.safe_load_all(text)}
