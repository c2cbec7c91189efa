"""What Helm makes of the chart's values. No cluster is asked."""

import subprocess

import pytest
import yaml

from tests.clusters.control_plane import TOOLS
from tests.clusters.kubernetes import CHART

pytestmark = pytest.mark.extra


def rendered(values, *verb):
    command = [TOOLS / "helm", *verb, "demo", CHART, "--values=-", "--set=image=a,tokenSecret=b"]
    return subprocess.run(
        command, input=values, stdout=subprocess.PIPE, text=True, check=True
    ).stdout


@pytest.mark.parametrize(
    ("values", "gpus", "workers"),
    [
        ("{}", 8, 8),
        ("gpusPerNode: 0", 0, 1),
        ("resources: {limits: {nvidia.com/gpu: 4}}", 4, 4),
        ("resources: {requests: {nvidia.com/gpu: '4'}}", 4, 4),
        ("resources: {limits: {nvidia.com/gpu: 0}}", 0, 1),
        ("gpusPerNode: 2\nresources: {limits: {nvidia.com/gpu: 8}}", 8, 2),
    ],
)
def test_a_pod_has_no_more_workers_than_gpus(values, gpus, workers):
    documents = yaml.safe_load_all(rendered(values, "template"))
    job = next(each for each in documents if each["kind"] == "Job")
    (agent,) = job["spec"]["template"]["spec"]["containers"]
    assert agent["resources"].get("limits", {}).get("nvidia.com/gpu", 0) == gpus
    assert f"--nproc-per-node={workers}" in agent["args"]


@pytest.mark.parametrize(
    ("values", "request_"),
    [
        ("stateGiBPerNode: 100.1", "565Gi"),
        ("stateGiBPerNode: 100\nresources: {requests: {memory: 1Ti}}", "1Ti"),
        # Kubernetes then requests the limit.
        ("stateGiBPerNode: 100\nresources: {limits: {memory: 100Gi}}", None),
    ],
)
def test_nodes_make_one_job_with_spares_and_room_for_checkpoints(values, request_):
    text = rendered(f"nodes: 64\nspares: 2\n{values}", "template")
    (job,) = (each for each in yaml.safe_load_all(text) if each["kind"] == "Job")
    (agent,) = job["spec"]["template"]["spec"]["containers"]
    assert job["spec"]["parallelism"] == 66
    assert "--nnodes=64" in agent["args"]
    assert agent["resources"].get("requests", {}).get("memory") == request_
    assert "REPLICA_GROUP" not in text


@pytest.mark.parametrize(
    ("values", "remedy"),
    [
        ("nodes: 2", "set `stateGiBPerNode`"),
        ("spares: 1", "need `nodes`"),
        ("nodes: 2\noptions: [--job-ranks]", "set `groups` instead"),
    ],
)
def test_incomplete_or_mixed_modes_are_refused(values, remedy, capfd):
    with pytest.raises(subprocess.CalledProcessError):
        rendered(values, "template")
    assert remedy in capfd.readouterr().err


def test_an_argument_that_helm_has_read_as_a_number_is_warned_of():
    dry_run = ("install", "--dry-run=client")
    assert "passes them on as: 1.1\n" in rendered("command: [a.py, 1.10, '2.10']", *dry_run)
    assert "Warning" not in rendered("command: [a.py, '1.10']", *dry_run)


def test_gpus_in_the_wrong_place_are_warned_of():
    said = rendered("resources: {nvidia.com/gpu: 4}", "install", "--dry-run=client")
    assert "has no effect directly under `resources`" in said
