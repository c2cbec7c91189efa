"""examples/kubernetes/chart on a real control plane: what docs/integrations/kubernetes.md promises happens."""

import json
import re
import signal
from pathlib import Path

import pytest
import yaml

from everstep.link.operate import ask, job_status
from everstep.link.websocket.dial import LinkTarget
from tests.clusters.kubernetes import CHART, EXAMPLES, Kubernetes
from tests.clusters.typed_commands import type_commands
from tests.commands.manual import guide

pytestmark = pytest.mark.extra

WITHOUT_END = ["/app/train.py", "--steps", 1000000]
SMALL = {"image": "any", "gpusPerNode": 0, "lostNodeSeconds": 5, "command": WITHOUT_END}
RESUMES = r"the job resumes at step (\d+)"
LEAVES = r"leaves the job at step (\d+)"


def helm(cluster: Kubernetes, verb: str, **values: object) -> str:
    words = ("helm", verb, "demo", CHART, "--values=-")
    return cluster.plane.run(*words, stdin=json.dumps(SMALL | values))


def install(cluster: Kubernetes, **values: object) -> LinkTarget:
    helm(cluster, "install", **values)
    return cluster.target("demo-lighthouse", "demo-token", "demo")


def test_the_guide_runs_as_it_is_written(cluster: Kubernetes, tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(EXAMPLES)

    def run(command: str) -> str:
        # The emulated kubelet serves neither `exec` nor `logs`, so these go straight to the pod.
        match command.split():
            case ["kubectl", "exec" | "logs" as verb, owner, *words]:
                name = cluster.kubectl("get", owner, "--output=jsonpath={.metadata.name}")
                pods = [pod for pod in cluster.pods(name) if pod.exit_code is None]
                assert pods, f"{owner} has no pod yet"
                if verb == "logs":
                    return pods[-1].log
                before = len(pods[-1].log)
                assert pods[-1].execute(words[1:]).wait() == 0
                return pods[-1].log[before:]
        return cluster.plane.run("sh", "-c", f"cd {tmp_path} && {command}")

    for step in guide.steps_of(EXAMPLES.parent / "docs/integrations/kubernetes.md"):
        if step.verb == "file":
            (tmp_path / step.argument).write_text(step.block)
        else:
            type_commands(step, run)
    cluster.wait("all pods are gone", lambda: not cluster.listed_pods())
    assert any("saved step" in pod.log for pod in cluster.pods("night"))


def test_a_group_is_back_by_itself_after_a_kill_a_deletion_and_a_power_cut(
    cluster: Kubernetes,
) -> None:
    job = install(cluster)
    step = cluster.wait_for_training(job, 2)
    survivor = cluster.living("demo-1")
    first = cluster.living("demo-0")
    for fail in (
        lambda pod: pod.signal(signal.SIGKILL),
        lambda pod: cluster.kubectl("delete", "pod", pod.name, "--wait=false"),
        lambda pod: cluster.kubelet.cut_power(pod.node),
    ):
        fail(cluster.living("demo-0"))
        step = cluster.wait_for_training(job, 1, step)
        step = cluster.wait_for_training(job, 2, step)
    # The kill has cost no new pod, and so no pause of the Job.
    assert first.restarts == 1
    assert len(cluster.pods("demo-0")) == 3
    assert (survivor.exit_code, survivor.restarts) == (None, 0)
    assert not any(re.search(RESUMES, pod.log) for pod in cluster.pods("demo"))


def test_training_outlives_the_lighthouses_node_and_the_next_one_handles_a_failure(
    cluster: Kubernetes,
) -> None:
    job = install(cluster)
    step = cluster.wait_for_training(job, 2)
    cluster.kubelet.cut_power(cluster.living("demo-lighthouse").node)
    step = cluster.wait_for_training(job, 2, step + 100)
    assert len(cluster.pods("demo-lighthouse")) == 2
    assert [pod.restarts for pod in cluster.pods("demo-1")] == [0]
    cluster.living("demo-0").signal(signal.SIGKILL)
    step = cluster.wait_for_training(job, 1, step)
    cluster.wait_for_training(job, 2, step)
    assert not any(re.search(RESUMES, pod.log) for pod in cluster.pods("demo"))


def test_a_release_that_is_installed_again_resumes_where_it_was_uninstalled(
    cluster: Kubernetes,
) -> None:
    # Only the checkpoint at the end can be there.
    command = [*WITHOUT_END, "--save-every", 1000000]
    cluster.wait_for_training(install(cluster, command=command), 2, after_step=10)
    # This is the command of the chart's notes.
    lighthouse = cluster.living("demo-lighthouse")
    assert lighthouse.execute(["everstep", "status"]).wait() == 0, lighthouse.log
    cluster.plane.run("helm", "uninstall", "demo")
    cluster.wait("all pods are gone", lambda: not cluster.listed_pods())
    left_at = [int(step) for pod in cluster.pods("demo") for step in re.findall(LEAVES, pod.log)]
    assert len(left_at) == 2, [pod.log for pod in cluster.pods("demo")]

    job = install(cluster, command=command)
    cluster.wait_for_training(job, 2, max(left_at))
    resumed_at = {
        int(step) for pod in cluster.pods("demo") for step in re.findall(RESUMES, pod.log)
    }
    assert resumed_at == {max(left_at)}

    ask(job, "stop")
    for name in ("demo-0", "demo-1"):
        cluster.wait(f"{name} is complete", lambda name=name: cluster.job_is(name, "Complete"))
    assert not any(pod.restarts for pod in cluster.pods("demo"))


def test_groups_of_two_pods_train_to_their_end(cluster: Kubernetes) -> None:
    install(cluster, nodesPerGroup=2, command=["/app/train.py", "--steps", 200])
    for name in ("demo-0", "demo-1"):
        cluster.wait(f"{name} is complete", lambda name=name: cluster.job_is(name, "Complete"))
    assert any("step 200 accuracy" in pod.log for pod in cluster.pods("demo"))


def test_a_job_that_gets_nowhere_fails_after_its_retries(cluster: Kubernetes) -> None:
    install(cluster, retries=2, command=["/app/train.py", "--no-such-option"])
    for name in ("demo-0", "demo-1"):
        cluster.wait(f"{name} has failed", lambda name=name: cluster.job_is(name, "Failed"))


def test_an_excluded_node_is_tainted_and_its_group_moves_to_another(cluster: Kubernetes) -> None:
    for node in ("n3", "n4", "n5"):
        cluster.kubectl("cordon", node)
    cluster.kubectl("taint", "nodes", "n1", "of-the-admin:PreferNoSchedule")
    cluster.kubectl("taint", "nodes", "n2", "of-the-admin:PreferNoSchedule")
    check = "--health-check=test $EVERSTEP_NODE_NAME != n1 || { echo too hot; false; }"
    # Each group needs all GPUs of a node, so one of them must begin on n1.
    whole_node = {"limits": {"nvidia.com/gpu": 8}}
    job = install(cluster, cordonNodes=1, options=[check], resources=whole_node)
    cluster.wait("n1 is told", lambda: any("is cordoned" in pod.log for pod in cluster.pods("")))
    cluster.kubectl("uncordon", "n3")
    cluster.wait_for_training(job, 2)

    node = cluster.plane.request("GET", "/api/v1/nodes/n1")
    taints = {taint["key"]: taint["effect"] for taint in node["spec"]["taints"]}
    assert taints == {"of-the-admin": "PreferNoSchedule", "everstep/excluded": "NoSchedule"}
    conditions = {each["type"]: each for each in node["status"]["conditions"]}
    assert conditions["Ready"]["status"] == conditions["EverstepExcluded"]["status"] == "True"
    assert conditions["EverstepExcluded"]["message"].endswith("too hot")
    assert list(job_status(job)["excluded_nodes"]) == ["n1"]

    (undo,) = re.findall(r"`(kubectl taint .*)`", "".join(pod.log for pod in cluster.pods("")))
    manual = (EXAMPLES.parent / "docs/reference/clusters.md").read_text()
    (unset,) = re.findall(r"^kubectl patch node .*", manual, flags=re.MULTILINE)
    cluster.plane.run("sh", "-c", f"{undo} && {unset.replace('NODE', 'n1')}")
    node = cluster.plane.request("GET", "/api/v1/nodes/n1")
    assert [taint["key"] for taint in node["spec"]["taints"]] == ["of-the-admin"]
    assert [each["type"] for each in node["status"]["conditions"]] == ["Ready"]


def test_the_values_reach_the_pods_and_a_wrong_one_is_refused(cluster: Kubernetes) -> None:
    rendered = helm(
        cluster,
        "template",
        gpusPerNode=8,
        groups=3,
        resources={"limits": {"memory": "1Gi"}},
        tolerations=[{"key": "gpu", "operator": "Exists"}],
        env=[{"name": "A", "value": "b: c"}],
        tokenSecret="mine",
        volume={"existingClaim": "data"},
        cordonNodes=2,
    )
    cluster.kubectl("apply", "--dry-run=server", "--filename=-", stdin=rendered)
    documents = list(yaml.safe_load_all(rendered))
    assert not {"Secret", "PersistentVolumeClaim"} & {each["kind"] for each in documents}
    pods = [each["spec"]["template"]["spec"] for each in documents if each["kind"] == "Job"]
    assert len(pods) == 3
    (agent,) = pods[0]["containers"]
    assert agent["resources"] == {"limits": {"memory": "1Gi", "nvidia.com/gpu": 8}}
    assert agent["args"][-3:] == ["/app/train.py", "--steps", "1000000"]
    assert agent["env"][-1] == {"name": "A", "value": "b: c"}
    for values, complaint in (
        ({"image": ""}, "set `image`"),
        ({"group": 3}, "group"),
        ({"groups": 0}, "groups"),
        ({"cordonNodes": 1, "serviceAccountName": "mine"}, "leave `serviceAccountName` empty"),
    ):
        with pytest.raises(AssertionError, match=complaint):
            helm(cluster, "template", **values)


def test_the_pods_get_the_queue_the_network_and_the_data_of_a_platform(cluster: Kubernetes) -> None:
    names = {"priorityClassName": "high", "runtimeClassName": "gpu", "serviceAccountName": "s3"}
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": "corpus"}}
    mount = {"name": "data", "mountPath": "/data", "readOnly": True}
    rendered = helm(
        cluster,
        "template",
        podLabels={"example.com/queue": "night"},
        podAnnotations={"example.com/networks": "fast"},
        extraVolumes=[volume],
        extraVolumeMounts=[mount],
        **names,
    )
    cluster.kubectl("apply", "--dry-run=server", "--filename=-", stdin=rendered)
    job = next(each for each in yaml.safe_load_all(rendered) if each["kind"] == "Job")
    pod = job["spec"]["template"]
    assert pod["metadata"]["labels"]["example.com/queue"] == "night"
    assert pod["metadata"]["annotations"] == {"example.com/networks": "fast"}
    assert pod["spec"].items() >= names.items()
    assert volume in pod["spec"]["volumes"]
    assert mount in pod["spec"]["containers"][0]["volumeMounts"]
