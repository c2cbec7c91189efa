"""The chart and the JobSet for in-memory checkpoints, on a real control plane."""

import json
import subprocess
import sys

import pytest
import torch
import yaml

from tests.clusters import resizable_job
from tests.clusters.control_plane import API_HOST
from tests.clusters.exact_job import EPOCHS, STEPS, assert_same_weights, steps_in
from tests.clusters.kubernetes import EXAMPLES, NODES
from tests.support import s3_server

pytestmark = pytest.mark.extra

FOLDER = EXAMPLES / "kubernetes"
COMMAND = ["/app/run_slowly.py", "/app/fsdp_in_memory.py", EPOCHS]
JOB = "demo-nodes"


def install_chart(cluster, **changes):
    values = {"image": "any", "command": COMMAND, "gpusPerNode": 0, "lostNodeSeconds": 5}
    values |= {"nodes": 2, "spares": 1, "stateGiBPerNode": 1} | changes
    helm = ("helm", "install", "demo", str(FOLDER / "chart"), "--values=-")
    cluster.plane.run(*helm, stdin=json.dumps(values))


def apply_jobset(cluster):
    """JobSet's controller is not there, so make a smaller form of the Job that it would make."""
    token = "--from-literal=token=a token of 32 characters or more"
    cluster.kubectl("create", "secret", "generic", "everstep-token", token)
    for name in ("volume.yaml", "lighthouse.yaml"):
        cluster.kubectl("apply", f"--filename={FOLDER / name}")
    jobset = yaml.safe_load((FOLDER / "jobset-in-memory.yaml").read_text())
    (replicated,) = jobset["spec"]["replicatedJobs"]
    spec = replicated["template"]["spec"] | {"completions": 3, "parallelism": 3}
    spec["template"]["metadata"] = {"labels": {"jobset.sigs.k8s.io/jobset-uid": "one"}}
    spec["successPolicy"]["rules"][0]["succeededCount"] = 2
    (agent,) = spec["template"]["spec"]["containers"]
    agent["args"][-1:] = ["--nnodes=2", "--nproc-per-node=1", *COMMAND]
    agent["resources"]["requests"]["memory"] = "13Gi"
    cluster.apply(
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": JOB}, "spec": spec}
    )


def steps_of(cluster):
    return sorted(step for pod in cluster.pods(JOB) for step in steps_in(pod.log))


def train_some_steps(cluster):
    wanted = len(steps_of(cluster)) + 20
    cluster.wait("it trains", lambda: len(steps_of(cluster)) > wanted)


def pod_of_rank_0(cluster):
    return max(cluster.pods(JOB), key=lambda pod: steps_in(pod.log)[-1:])


def delete_all_pods(cluster, *selection):
    old = cluster.pods(JOB)
    cluster.kubectl("delete", "pods", *selection, "--wait=false")
    cluster.wait("they have ended", lambda: all(pod.exit_code is not None for pod in old))


def finish(cluster):
    """Let the job end, and return its working directory."""
    folder = cluster.pods(JOB)[-1].volume("job")
    (folder / "hurry").touch()
    # A Job is not Complete while a dead node still has one of its pods.
    cluster.wait("the job has succeeded", lambda: cluster.job_is(JOB, "SuccessCriteriaMet"))
    # torch creates its cache as soon as an optimizer imports the compiler.
    assert (folder / "compile-cache").is_dir()
    return folder


@pytest.fixture(autouse=True)
def _show_logs(cluster):
    yield
    for pod in cluster.pods(JOB):
        print(f"--- {pod.name}: exit code {pod.exit_code}\n{pod.log}")


def test_under_the_chart_a_power_cut_and_the_loss_of_all_pods_change_no_weight(
    undisturbed, cluster
):
    install_chart(cluster)
    train_some_steps(cluster)
    delete_all_pods(cluster, "--all")
    train_some_steps(cluster)
    steps = steps_of(cluster)
    assert steps == list(range(1, len(steps) + 1))

    # The next spare finds no node, which must not keep the Job from ending.
    cluster.kubectl("cordon", *NODES)
    cluster.kubelet.cut_power(pod_of_rank_0(cluster).node)
    train_some_steps(cluster)
    assert "resuming from the in-memory checkpoint" in pod_of_rank_0(cluster).log
    assert_same_weights(finish(cluster), undisturbed)


def test_under_the_jobset_the_eviction_of_one_pod_or_of_all_repeats_no_step(undisturbed, cluster):
    apply_jobset(cluster)
    train_some_steps(cluster)
    cluster.kubectl("delete", "pod", pod_of_rank_0(cluster).name)
    train_some_steps(cluster)
    delete_all_pods(cluster, f"--selector=job-name={JOB}")
    train_some_steps(cluster)
    assert_same_weights(finish(cluster), undisturbed)
    assert steps_of(cluster) == list(range(1, STEPS + 1))


def test_with_a_bucket_and_a_range_of_nodes_the_job_shrinks_and_a_smaller_one_continues(
    cluster, tmp_path
):
    def train_on(ranks):
        def sizes():
            return resizable_job.sizes_in("".join(pod.log for pod in cluster.pods(JOB)))

        cluster.wait(f"it trains on {ranks} ranks", lambda: sizes().count(ranks) > 12)

    url = f"s3://{s3_server.BUCKET}/demo"
    values = {"command": ["/app/resizable_job.py", "$(CHECKPOINT_URL)"], "spares": 0, "minNodes": 1}
    values |= {"bucket": {"url": url, "secret": "keys"}}
    with s3_server.running(tmp_path, API_HOST) as server:
        keys = [f"--from-literal={name}={it}" for name, it in server.environment().items()]
        cluster.kubectl("create", "secret", "generic", "keys", *keys)
        install_chart(cluster, **values)
        train_on(2)
        assert not cluster.kubectl("get", "persistentvolumeclaims", "--output=name")
        cluster.kubectl("cordon", *NODES)
        cluster.kubectl("delete", "pod", cluster.pods(JOB)[-1].name)
        train_on(1)

        old = cluster.pods(JOB)
        cluster.plane.run("helm", "uninstall", "demo")
        cluster.wait("they have ended", lambda: all(pod.exit_code is not None for pod in old))
        cluster.kubectl("uncordon", *NODES)
        install_chart(cluster, **values, nodes=1)
        cluster.wait("a new pod runs", lambda: cluster.pods(JOB)[-1] not in old)
        new = cluster.pods(JOB)[-1]
        (new.volume("job") / "hurry").touch()
        cluster.wait("the job has succeeded", lambda: cluster.job_is(JOB, "SuccessCriteriaMet"))
        assert "step 1 on" not in new.log

        export = [sys.executable, "-m", "everstep", "export", url, tmp_path / "model.pt"]
        subprocess.run(export, env=server.environment(), check=True)
    weights = dict(torch.load(tmp_path / "model.pt"))
    torch.testing.assert_close(
        weights, dict(resizable_job.undisturbed_weights()), rtol=0, atol=1e-6
    )
