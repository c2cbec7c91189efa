"""What documents and examples say to type is understood, and means what they say it does."""

import re
import shlex
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from everstep import cli
from everstep.exit_codes import ExitCode
from everstep.launcher.config.endpoints import Failover
from everstep.launcher.config.settings import JobSettings
from everstep.lighthouse.app import Lighthouse
from everstep.link.api.http_requests import NOBODY_LEADS
from everstep.settings.config import LighthouseSettings
from tests.launcher.config.typed import settings, values
from tests.support.ports import reserved_port

ROOT = Path(__file__).parents[3]
SBATCH = ROOT / "examples/slurm/train.sbatch"
VARIABLE = re.compile(r"\$\{?(\w+)\}?|\$(@)")
ENVIRONMENT = {"folder": "/shared", "1": "1", "@": "train.py"}
TYPED_IN = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]


def commands(text: str, name: str) -> list[list[str]]:
    """The words of every `everstep NAME` of a shell script, with its variables replaced."""
    joined = text.replace("\\\n", " ")
    command = rf"^(?:[^#\n]*\s)?everstep {name} ((?:'[^'\n]*'|[^;|&\n])*)"
    found = re.findall(command, joined, flags=re.MULTILINE)
    return [shlex.split(VARIABLE.sub(_value, line), comments=True) for line in found]


def _value(match: re.Match[str]) -> str:
    return ENVIRONMENT.get(match[1] or match[2], "value")


def typed(words: list[str], environ: dict[str, str], devices: int) -> JobSettings:
    return settings(shlex.join(words), environ, devices=devices)


# ---- Slurm


def test_the_sbatch_script_is_one() -> None:
    checked = subprocess.run(
        ["bash", "-n", str(SBATCH)], capture_output=True, text=True, timeout=30, check=False
    )
    assert (checked.returncode, checked.stderr) == (0, "")
    directives = re.findall(r"^#SBATCH --([\w-]+)", SBATCH.read_text(), flags=re.MULTILINE)
    assert {"nodes", "gpus-per-node", "no-kill", "signal", "requeue"} <= set(directives)


def test_each_node_of_the_slurm_job_is_a_group_and_a_majority_may_start() -> None:
    found = re.search(r"^train\(\) \{.*?^\}\n", SBATCH.read_text(), flags=re.MULTILINE | re.DOTALL)
    assert found is not None
    shown = found[0].replace("exec everstep run", "echo --num-replica-groups $NUM_REPLICA_GROUPS")
    script = f"{shown}SLURM_STEP_NUM_NODES=4 SLURM_GPUS_ON_NODE=8 train my.py"
    words = subprocess.check_output(["bash", "-c", script], text=True, timeout=30).split()
    exported = {
        "PET_RDZV_BACKEND": "c10d",
        "PET_RDZV_ENDPOINT": "node0:20077",
        "EVERSTEP_TOKEN": "the token of this test",
        "EVERSTEP_JOB_ID": "77",
    }
    nodes = [
        typed(
            words,
            exported | {"SLURM_NODEID": str(n), "SLURM_PROCID": str(n), "SLURM_NTASKS": "4"},
            devices=8,
        )
        for n in range(4)
    ]
    assert [node.node.infrastructure_rank for node in nodes] == [0, 1, 2, 3]
    assert {(node.node.min_nodes, node.node.max_nodes) for node in nodes} == {(3, 4)}
    assert {(node.endpoints.lighthouse, node.job_id) for node in nodes} == {
        ("http://node0:20077", "77")
    }
    assert {node.options.num_replica_groups for node in nodes} == {4}
    assert {(it.options.replica_groups, it.node.local_world_size) for it in nodes} == {("auto", 8)}
    assert {node.endpoints.failover for node in nodes} == {Failover.ON}


def test_a_port_that_is_in_use_ends_the_slurm_job_with_what_to_change() -> None:
    found = re.search(
        r"^check_port\(\) \{.*?^\}\n", SBATCH.read_text(), flags=re.MULTILINE | re.DOTALL
    )
    assert found is not None
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        command = ["bash", "-c", f"scancel() {{ exit 7; }}\nport={port}\n{found[0]}check_port"]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert ended.returncode == 7
    assert f"port {port} is in use. Change the line port=" in ended.stdout


def test_neither_silence_nor_a_lighthouse_proves_that_nobody_leads_the_slurm_job() -> None:
    found = re.search(
        r"^nobody_leads\(\) \{.*?^\}\n", SBATCH.read_text(), flags=re.MULTILINE | re.DOTALL
    )
    assert found is not None
    assert NOBODY_LEADS in found[0]
    with reserved_port() as port:
        command = ["bash", "-c", f"export port={port}\n{found[0]}! nobody_leads 127.0.0.1"]
        subprocess.run(command, capture_output=True, timeout=30, check=True)
        with Lighthouse.in_thread(LighthouseSettings(port=port)):
            subprocess.run(command, capture_output=True, timeout=30, check=True)


# ---- Kubernetes


@pytest.fixture(scope="module")
def manifests() -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = {}
    folder = ROOT / "examples/kubernetes"
    for name in yaml.safe_load((folder / "kustomization.yaml").read_text())["resources"]:
        for document in yaml.safe_load_all((folder / name).read_text()):
            assert {"apiVersion", "kind", "metadata", "spec"} <= set(document), name
            found[document["kind"]] = document
    return found


def test_the_lighthouses_probes_ask_its_port_for_its_health(
    manifests: dict[str, dict[str, Any]],
) -> None:
    spec = manifests["Deployment"]["spec"]
    assert (spec["replicas"], spec["strategy"]["type"]) == (1, "Recreate")
    assert spec["selector"]["matchLabels"] == spec["template"]["metadata"]["labels"]
    (container,) = spec["template"]["spec"]["containers"]
    (port,) = container["ports"]
    for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
        assert container[probe]["httpGet"] == {"path": "/healthz", "port": port["name"]}
    words = container["args"]
    assert container["command"] == ["everstep", "lighthouse"]
    assert _flags(words) <= _lighthouse_flags()
    assert words[words.index("--port") + 1] == str(port["containerPort"])
    assert words[words.index("--state-dir") + 1] == container["volumeMounts"][0]["mountPath"]
    volume = spec["template"]["spec"]["volumes"][0]
    assert (
        volume["persistentVolumeClaim"]["claimName"]
        == manifests["PersistentVolumeClaim"]["metadata"]["name"]
    )
    service = manifests["Service"]
    assert service["spec"]["selector"] == spec["selector"]["matchLabels"]
    assert service["spec"]["ports"] == [
        {"name": "link", "port": port["containerPort"], "targetPort": port["name"]}
    ]


def test_each_job_of_the_set_is_a_replica_group(manifests: dict[str, dict[str, Any]]) -> None:
    (replicated,) = manifests["JobSet"]["spec"]["replicatedJobs"]
    job = replicated["template"]["spec"]
    pod = job["template"]["spec"]
    (container,) = pod["containers"]
    environ = {entry["name"]: entry.get("value", "") for entry in container["env"]}
    assert environ["NUM_REPLICA_GROUPS"] == str(replicated["replicas"])
    service = manifests["Service"]
    address = f"{service['metadata']['name']}:{service['spec']['ports'][0]['port']}"
    assert environ["EVERSTEP_LIGHTHOUSE"] == address
    by_the_cluster = {
        "REPLICA_GROUP_ID": "2",
        "EVERSTEP_TOKEN": "a token of a job",
        "JOB_COMPLETION_INDEX": "1",
        "EVERSTEP_JOB_ID": "train-5f0c",
    }
    words = [word.replace("$(POD_IP)", "10.1.2.3") for word in container["args"]]
    assert container["command"] == ["everstep", "run"]
    found = typed(
        words, environ | by_the_cluster, devices=container["resources"]["limits"]["nvidia.com/gpu"]
    )
    assert (found.replica_groups, found.replica_groups_total) == (("2",), 4)
    assert found.node.min_nodes == found.node.max_nodes == job["completions"] == job["parallelism"]
    assert (found.node.local_world_size, found.endpoints.lighthouse, found.options.local_addr) == (
        8,
        f"http://{address}",
        "10.1.2.3",
    )
    assert pod["terminationGracePeriodSeconds"] > found.shutdown_timeout_s
    assert (pod["restartPolicy"], job["completionMode"]) == ("Never", "Indexed")
    by_condition = job["podFailurePolicy"]["rules"][0]["onPodConditions"]
    assert by_condition == [{"type": "DisruptionTarget", "status": "True"}]  # JobSet requires both
    drained = {"containerName": container["name"], "operator": "In", "values": [ExitCode.DRAINED]}
    assert {"action": "Ignore", "onExitCodes": drained} in job["podFailurePolicy"]["rules"]
    failing = next(rule for rule in job["podFailurePolicy"]["rules"] if rule["action"] == "FailJob")
    assert failing["onExitCodes"]["containerName"] == container["name"]
    assert failing["onExitCodes"]["values"] == [
        ExitCode.USAGE,
        ExitCode.CONFIGURATION,
        ExitCode.DO_NOT_RESTART,
    ]


# ---- documents


@pytest.mark.parametrize("path", TYPED_IN, ids=lambda path: path.name)
def test_the_command_lines_of_a_document_are_understood(path: Path) -> None:
    blocks = re.findall(
        r"^```(?:ba)?sh\n(.*?)^```", path.read_text(), flags=re.DOTALL | re.MULTILINE
    )
    for block in blocks:
        exported = dict(re.findall(r"(EVERSTEP_LIGHTHOUSE)=(\S+)", block))
        environ = exported | {"EVERSTEP_TOKEN": "a token of a job"}
        if block.startswith("train() {"):
            # The Slurm example and srun set these for that function.
            environ |= {"PET_RDZV_BACKEND": "c10d", "PET_RDZV_ENDPOINT": "node0:20077"}
            environ |= {"SLURM_NODEID": "0", "SLURM_PROCID": "0", "SLURM_NTASKS": "4"}
        for words in commands(block, "run"):
            assert typed(words, environ, devices=8).options.script.endswith(".py")


def test_the_configuration_file_of_the_document_is_one(tmp_path: Path) -> None:
    (text,) = re.findall(
        r"^```yaml\n(.*?)^```",
        (ROOT / "docs/reference/command-line.md").read_text(),
        flags=re.DOTALL | re.MULTILINE,
    )
    path = tmp_path / "job.yaml"
    path.write_text(text)
    found = values(f"--config {path}")
    assert found.nnodes == (1, 4)
    assert found.script_args == ("--lr", "3e-4")


def test_the_exit_codes_to_start_again_after_are_those_of_the_code() -> None:
    text = " ".join((ROOT / "docs/reference/exit-codes.md").read_text().split())
    (line,) = re.findall(
        r"after codes (.*?) and after signals\. Do not restart it automatically after (.*?):", text
    )
    again, leave = ({int(number) for number in re.findall(r"\d+", part)} for part in line)
    in_use = {*ExitCode} - {ExitCode.EVICTED}
    assert again == {code for code in in_use if code.should_restart}
    assert leave == in_use - again


@pytest.mark.parametrize(("code", "runs"), [(0, 1), (93, 1), (1, 5), (137, 5)])
def test_the_manuals_shell_loop_ends_with_the_last_runs_code(code: int, runs: int) -> None:
    page = (ROOT / "docs/reference/exit-codes.md").read_text()
    loop = re.search(r"^```sh\n(.*?)^```", page, flags=re.DOTALL | re.MULTILINE)[1]
    commands = f"everstep() {{ echo run; return {code}; }}; sleep() {{ :; }}\n"
    done = subprocess.run(["sh", "-c", commands + loop], capture_output=True, timeout=30)
    assert (done.returncode, done.stdout.count(b"run")) == (code, runs)


def _flags(words: list[str]) -> set[str]:
    return {word.partition("=")[0] for word in words if word.startswith("--")}


def _lighthouse_flags() -> set[str]:
    _, options = cli.COMMANDS["lighthouse"]
    return {flag for flags, _ in options for flag in flags}
