"""What Helm makes of the chart's values. No cluster is asked."""

import subprocess

import pytest
import yaml

from tests.clusters.control_plane import TOOLS
from tests.clusters.kubernetes import CHART, EXAMPLES

pytestmark = pytest.mark.extra


def rendered(values, *verb):
    command = [TOOLS / "helm", *verb, "demo", CHART, "--values=-", "--set=image=a,tokenSecret=b"]
    return subprocess.run(
        command, input=values, stdout=subprocess.PIPE, text=True, check=True
    ).stdout


def job_of(values):
    documents = yaml.safe_load_all(rendered(values, "template"))
    return next(each for each in documents if each["kind"] == "Job")["spec"]


def agent_of(job):
    (agent,) = job["template"]["spec"]["containers"]
    return agent


def variables_of(job):
    return {it["name"]: it.get("value") for it in agent_of(job)["env"]}


def notes(values):
    return rendered(values, "install", "--dry-run=client").partition("NOTES:")[2]


def example_job():
    jobset = yaml.safe_load((EXAMPLES / "kubernetes/jobset-in-memory.yaml").read_text())
    return jobset["spec"]["replicatedJobs"][0]["template"]["spec"]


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
    agent = agent_of(job_of(values))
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
        ("minNodes: 1", "need `nodes`"),
        ("{nodes: 2, minNodes: 3, stateGiBPerNode: 1}", "`minNodes` is above `nodes`"),
        ("bucket: {url: checkpoints}", "must be a URL"),
        ("bucket: {secret: keys}", "needs `bucket.url`"),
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


def test_only_the_cache_of_inductor_is_on_the_shared_volume():
    for job in (job_of("{nodes: 2, stateGiBPerNode: 1}"), job_of("groups: 1"), example_job()):
        variables = variables_of(job)
        assert variables["TORCHINDUCTOR_CACHE_DIR"].startswith("/job/")
        assert variables["TRITON_CACHE_DIR"].startswith("/tmp/")


def test_the_volume_of_the_jobset_has_room_for_three_checkpoints():
    agent = agent_of(example_job())
    nodes = int(agent["args"][0].removeprefix("--nnodes="))
    memory_gib = int(agent["resources"]["requests"]["memory"].removesuffix("Gi"))
    state_gib = (memory_gib - 8 * agent["resources"]["limits"]["nvidia.com/gpu"]) / 5
    claim = yaml.safe_load((EXAMPLES / "kubernetes/volume.yaml").read_text())
    size_gib = int(claim["spec"]["resources"]["requests"]["storage"].removesuffix("Gi"))
    assert size_gib > 3 * nodes * state_gib


@pytest.mark.parametrize(
    ("values", "is_too_small"),
    [
        ("", True),
        ("volume: {size: 1200G}", True),
        ("volume: {size: 1Ti}", True),
        ("volume: {size: '1e12'}", True),
        ("volume: {size: 1200Gi}", False),
        ("volume: {size: 1.5Ti}", False),
        ("volume: {size: 1Ei}", False),
        ("volume: {existingClaim: mine}", False),
        ("bucket: {url: 's3://a/b'}", False),
    ],
)
def test_a_volume_that_is_too_small_is_warned_of_and_not_refused(values, is_too_small):
    said = notes(f"nodes: 4\nstateGiBPerNode: 100\n{values}")
    assert ("three checkpoints of a sharded state need 1200Gi" in said) == is_too_small


def test_a_bucket_takes_the_place_of_the_volume():
    values = "nodes: 2\nstateGiBPerNode: 1\nbucket: {url: 's3://a/b', secret: keys}\n"
    assert "ersistentVolumeClaim" not in rendered(values, "template")
    assert variables_of(job_of(values))["CHECKPOINT_URL"] == "s3://a/b"
    assert agent_of(job_of(values))["envFrom"] == [{"secretRef": {"name": "keys"}}]
    assert "does not pass on $(CHECKPOINT_URL)" in notes(values)
    assert "Warning" not in notes(values + "command: [a.py, $(CHECKPOINT_URL)]")
    assert 'claimName: "mine"' in rendered(values + "volume: {existingClaim: mine}", "template")


@pytest.mark.parametrize(("fewest", "may_fail", "must_succeed"), [(48, 18, 48), (1, 65, 3)])
def test_with_a_range_of_nodes_the_job_outlasts_the_pods_that_it_can_do_without(
    fewest, may_fail, must_succeed
):
    job = job_of(f"{{nodes: 64, minNodes: {fewest}, spares: 2, stateGiBPerNode: 1}}")
    assert f"--nnodes={fewest}:64" in agent_of(job)["args"]
    assert (job["parallelism"], job["maxFailedIndexes"]) == (66, may_fail)
    assert job["successPolicy"]["rules"] == [{"succeededCount": must_succeed}]
