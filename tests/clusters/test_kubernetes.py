"""The manifests of examples/kubernetes on a real control plane.

JobSet's controller is not there, so the tests make the Jobs that it would make.
"""

import re
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
import yaml

from everstep.link.websocket.dial import LinkTarget
from tests.clusters.kubernetes import EXAMPLES, Kubernetes

pytestmark = pytest.mark.extra

EXAMPLE = EXAMPLES / "kubernetes"
RESUMES = r"the job resumes at step (\d+)"


@pytest.fixture
def cluster(cluster: Kubernetes) -> Kubernetes:
    """It has the token, the volume and the lighthouse, as the README makes them."""
    token = "--from-literal=token=a token of 32 characters or more"
    cluster.kubectl("create", "secret", "generic", "everstep-token", token)
    files = [f"--filename={EXAMPLE / name}" for name in ("volume.yaml", "lighthouse.yaml")]
    cluster.kubectl("apply", *files)
    return cluster


def job_of_the_set(uid: str, group: int, groups: int) -> Any:
    """Return the JobSet's Job of this group, with one pod that has one worker."""
    (replicated,) = yaml.safe_load((EXAMPLE / "jobset.yaml").read_text())["spec"]["replicatedJobs"]
    spec = replicated["template"]["spec"] | {"completions": 1, "parallelism": 1}
    labels = {"jobset.sigs.k8s.io/job-index": str(group), "jobset.sigs.k8s.io/jobset-uid": uid}
    spec["template"]["metadata"] = {"labels": labels}
    (agent,) = spec["template"]["spec"]["containers"]
    smaller = {"--nnodes=2": "--nnodes=1", "--nproc-per-node=gpu": "--nproc-per-node=1"}
    agent["args"] = [smaller.get(word, word) for word in agent["args"]]
    for variable in agent["env"]:
        if variable["name"] == "NUM_REPLICA_GROUPS":
            variable["value"] = str(groups)
    metadata = {"name": f"{uid}-{group}"}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}


def agent_of(job: Any) -> Any:
    return job["spec"]["template"]["spec"]["containers"][0]


def target(cluster: Kubernetes, uid: str) -> LinkTarget:
    return cluster.target("everstep-lighthouse", "everstep-token", f"train-{uid}")


def apply_jobset(cluster: Kubernetes, uid: str, steps: int = 1000000) -> LinkTarget:
    for group in range(2):
        job = job_of_the_set(uid, group, groups=2)
        agent_of(job)["args"].append(f"--steps={steps}")
        cluster.apply(job)
    return target(cluster, uid)


def test_one_line_gives_every_pod_the_users_image_and_changes_nothing_else(
    cluster: Kubernetes, tmp_path: Path
) -> None:
    shutil.copytree(EXAMPLE, tmp_path / "mine")
    settings = tmp_path / "mine/kustomization.yaml"
    changed = settings.read_text().replace(
        "newName: registry.example.com/everstep", "newName: gpu.example.org/mine"
    )
    settings.write_text(changed)
    built = cluster.kubectl("kustomize", str(settings.parent))
    written = "---\n".join(
        (EXAMPLE / name).read_text() for name in yaml.safe_load(changed)["resources"]
    )
    wanted = written.replace("registry.example.com/everstep:latest", "gpu.example.org/mine:latest")
    assert wanted.count("gpu.example.org/mine") == 2
    assert by_kind(built) == by_kind(wanted)


def by_kind(text: str) -> dict[str, Any]:
    return {document["kind"]: document for document in yaml.safe_load_all(text)}


def test_the_job_outlives_a_killed_pod_and_a_killed_lighthouse(cluster: Kubernetes) -> None:
    job = apply_jobset(cluster, "one")
    step = cluster.wait_for_training(job, 2)
    cluster.living("everstep-lighthouse").signal(signal.SIGKILL)
    step = cluster.wait_for_training(job, 2, step + 100)
    cluster.living("one-0").signal(signal.SIGKILL)
    step = cluster.wait_for_training(job, 1, step)
    cluster.wait_for_training(job, 2, step)
    assert cluster.living("everstep-lighthouse").restarts == 1
    assert (len(cluster.pods("one-0")), len(cluster.pods("one-1"))) == (2, 1)


def test_the_manuals_taint_brings_back_the_group_of_a_dead_node(cluster: Kubernetes) -> None:
    cluster.wait("the lighthouse runs", lambda: cluster.pods("everstep-lighthouse"))
    cluster.kubectl("cordon", cluster.pods("everstep-lighthouse")[0].node)
    job = apply_jobset(cluster, "one")
    step = cluster.wait_for_training(job, 2)
    node = cluster.living("one-0").node
    cluster.kubelet.cut_power(node)
    step = cluster.wait_for_training(job, 1, step)
    manual = (EXAMPLES.parent / "docs/reference/clusters.md").read_text()
    (taint,) = re.findall(r"^kubectl (taint nodes NODE \S*out-of-service\S*)$", manual, re.M)
    cluster.kubectl(*taint.replace("NODE", node).split())
    cluster.wait_for_training(job, 2, step)


def test_a_jobset_that_is_applied_again_resumes_at_once_from_the_volume(
    cluster: Kubernetes,
) -> None:
    for uid, steps in (("one", 200), ("two", 400)):
        apply_jobset(cluster, uid, steps)
        for name in (f"{uid}-0", f"{uid}-1"):
            cluster.wait(f"{name} is complete", lambda name=name: cluster.job_is(name, "Complete"))
    pods = cluster.pods("two")
    assert [pod.exit_code for pod in pods] == [0, 0]
    assert set(re.findall(RESUMES, "".join(pod.log for pod in pods))) == {"200"}


def test_a_mistake_fails_the_job_at_once_with_its_remedy(cluster: Kubernetes) -> None:
    """The last has a read-only root, and nothing mounted where it could write."""
    jobs = [job_of_the_set(uid, 0, groups=1) for uid in ("usage", "script", "no-tmp")]
    agent_of(jobs[0])["args"].insert(0, "--no-such-option")
    agent_of(jobs[1])["args"].append("--no-such-option")
    agent_of(jobs[2]).update(workingDir="/app", volumeMounts=[])
    for job in jobs:
        cluster.apply(job)
    for name in ("usage-0", "script-0", "no-tmp-0"):
        cluster.wait(f"{name} has failed", lambda name=name: cluster.job_is(name, "Failed"))
    codes = {uid: [pod.exit_code for pod in cluster.pods(uid)] for uid in ("usage", "script", "no")}
    assert codes == {"usage": [2], "script": [93], "no": [90]}
    assert "Traceback" not in cluster.pods("no-tmp")[0].log
    assert "an emptyDir" in cluster.pods("no-tmp")[0].log


def test_jobs_whose_pods_all_have_index_0_train_together(cluster: Kubernetes) -> None:
    """People make a Job for each group, and name none of them."""
    for group in range(2):
        job = job_of_the_set("one", group, groups=2)
        agent = agent_of(job)
        agent["env"] = [each for each in agent["env"] if each["name"] != "REPLICA_GROUP_ID"]
        agent["args"] = ["--replica-groups=1", *agent["args"], "--steps=1000000"]
        cluster.apply(job)
    cluster.wait_for_training(target(cluster, "one"), 2)
    assert sum("it moves to group 1" in pod.log for pod in cluster.pods("one")) == 1
