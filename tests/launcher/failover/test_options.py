"""Which commands have failover, and where their nodes look for each other."""

import logging

import pytest

from everstep.core.failover.messages import Peer
from everstep.core.failover.voters import next_voters, wanted_voters
from everstep.errors import ConfigError
from everstep.launcher.agent import link_target
from everstep.launcher.config.automatic_groups import assignment_client
from everstep.launcher.config.endpoints import Failover
from everstep.launcher.hosting.cluster_watch import log_which_node_is_needed
from everstep.settings.host_lists import scheduled_hosts
from tests.launcher.config.typed import TOKEN, settings

RENDEZVOUS = "--rdzv-backend c10d --rdzv-endpoint first:29400"
AUTO = f"--replica-groups auto {RENDEZVOUS}"


@pytest.mark.parametrize(
    ("line", "variable", "failover"),
    [
        (f"--nnodes 3 {AUTO}", "", Failover.ON),
        (f"--nnodes 2:8 {AUTO}", "", Failover.ON),
        ("--nnodes 3 --replica-groups auto --master-addr first --node-rank 1", "", Failover.ON),
        (f"--nnodes 2 {AUTO}", "", Failover.OFF),
        (f"--nnodes 3 {AUTO} --no-failover", "", Failover.OFF),
        (f"--nnodes 3 {AUTO} --no-failover", "1", Failover.OFF),
        (f"--nnodes 3 {AUTO}", "0", Failover.OFF),
        (f"--nnodes 3 {AUTO} --failover", "0", Failover.ON),
        (f"--nnodes 3 {AUTO} --lighthouse other:1", "1", Failover.OFF),
        (f"--nnodes 3 {RENDEZVOUS}", "", Failover.WITH_GROUPS),
        (f"--replica-groups 1 --num-replica-groups 3 {RENDEZVOUS}", "", Failover.OFF),
        (f"--replica-groups 1 --nnodes 4 {RENDEZVOUS} --replica-group-id a", "", Failover.OFF),
        (f"--replica-groups 1 --num-replica-groups 3 {RENDEZVOUS}", "1", Failover.ON),
        ("--replica-groups auto --nproc-per-node 4", "1", Failover.OFF),
        (f"--nnodes 2 {AUTO} --discovery-dir /shared", "", Failover.ON),
        (f"--replica-groups 1 {RENDEZVOUS} --discovery-dir s3://bucket", "", Failover.ON),
        (f"--nnodes 3 {RENDEZVOUS} --discovery-dir /shared", "", Failover.WITH_GROUPS),
    ],
)
def test_failover_is_the_default_only_for_three_automatic_groups(line, variable, failover):
    environ = TOKEN | {"EVERSTEP_FAILOVER": variable}
    assert settings(f"{line} x.py", environ).endpoints.failover is failover


@pytest.mark.parametrize(
    ("option", "is_patient"),
    [("", True), ("--no-failover", False), ("--rdzv-conf join_timeout=60", False)],
)
def test_under_failover_a_node_without_a_group_outwaits_a_repair_too(option, is_patient):
    world = settings(f"--nnodes 3 {AUTO} {option} x.py", TOKEN)
    client = assignment_client(world, link_target(world, "http://127.0.0.1:1"))
    assert client.outwaits_lighthouse is is_patient


@pytest.mark.parametrize(
    ("written", "endpoints"),
    [
        ("a,HERE,c", ("a:29400", "here:29400", "c:29400")),
        ("a,here,c:5", ("a:5", "here:5", "c:5")),
        ("'a:1, here:2,a:1,'", ("a:1", "here:2")),
    ],
)
def test_the_endpoint_may_name_several_nodes(written, endpoints):
    line = f"--nnodes 3 --rdzv-backend c10d --rdzv-endpoint {written} x.py"
    found = settings(line, TOKEN).endpoints
    assert (found.given, found.own) == (endpoints, endpoints[1:2])
    assert found.failover is Failover.ON


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        (f"--nnodes 3 {AUTO} --failover --no-failover", "conflict; specify only one"),
        (f"--nnodes 3 {AUTO},second --no-failover", "give one address, or enable failover"),
        (
            f"--nnodes 3 {AUTO} --discovery-dir /shared --no-failover",
            "needs failover: omit it",
        ),
        (f"--nnodes 3 {AUTO} --discovery-dir ''", "is empty: give it a value"),
        (f"--nnodes 3 {AUTO} --discovery-dir s3:/bucket", "two slashes"),
        (f"--nnodes 3 {AUTO} --discovery-dir https://host/folder", "cannot share files"),
        (f"--nnodes 3 {AUTO} --discovery-dir sftp://me:word@host/folder", "FSSPEC_SFTP_PASSWORD"),
        (f"--nnodes 3 {AUTO},29401", "write a host before each port"),
        (f"--nnodes 3 {AUTO},localhost", "use its network hostname"),
        (f"--nnodes 3 {AUTO},,third", "a hostname may contain only"),
        ("--nnodes 3 --rdzv-endpoint a,b", "pass --rdzv-backend c10d too"),
        ("--rdzv-backend c10d --rdzv-endpoint here,b", "pass --nnodes, or one address"),
    ],
)
def test_options_that_cannot_work_are_refused_with_the_remedy(line, remedy):
    with pytest.raises(ConfigError, match=remedy):
        settings(f"{line} x.py", TOKEN)


def test_without_a_token_no_node_listens_beyond_loopback():
    with pytest.raises(ConfigError, match="there is no job token"):
        settings(f"--nnodes 3 {AUTO} x.py")
    local = settings("--nnodes 3 --failover --rdzv-backend c10d --rdzv-endpoint localhost:9 x.py")
    assert local.endpoints.lighthouse_bind == "127.0.0.1"


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (f"--nnodes 2 {AUTO}", "needs the node first: if it fails"),
        (f"--nnodes 2 {AUTO}", "use three or more nodes"),
        (f"--replica-groups 1 {RENDEZVOUS}", "pass --failover on three or more nodes"),
        ("--replica-groups 1 --lighthouse other:1 --failover", "failover is off"),
    ],
)
def test_without_failover_a_line_says_which_node_is_needed_and_what_helps(line, said, caplog):
    with caplog.at_level(logging.INFO, "everstep.launcher"):
        log_which_node_is_needed(settings(f"{line} x.py", TOKEN))
    assert said in caplog.text


KUBERNETES = {"KUBERNETES_SERVICE_HOST": "10.0.0.1"}


@pytest.mark.parametrize(
    ("environ", "endpoint", "hosts"),
    [
        ({"SLURM_JOB_NODELIST": "g[08-10,3],login"}, "g08", "g08 g09 g10 g3 login"),
        ({"SLURM_JOB_NODELIST": "r[1-2]n[1-2]"}, "r1n1", "r1n1 r1n2 r2n1 r2n2"),
        ({"SLURM_JOB_NODELIST": "a,b", "SLURM_STEP_NODELIST": "b"}, "b", "b"),
        ({"SLURM_JOB_NODELIST": "n[1-999999999]"}, "n1", "n1 n2 n3 n4 n5 n6 n7 n8"),
        ({"SLURM_JOB_NODELIST": "n[a-b]"}, "n1", ""),
        (KUBERNETES, "train-0.train.ml.svc", "train-1.train.ml.svc train-2.train.ml.svc"),
        (KUBERNETES, "bert-master-0", "bert-worker-0 bert-worker-1"),
        (KUBERNETES, "train", ""),
        ({}, "train-0", ""),
    ],
)
def test_slurm_and_kubernetes_name_the_other_nodes(environ, endpoint, hosts):
    assert scheduled_hosts(environ, endpoint, nodes=3) == hosts.split()


def peers(*addresses):
    return [Peer(address, address) for address in addresses]


def test_each_machine_has_one_vote_unless_the_job_has_only_one_machine():
    leader, *others = peers("a:1", "a:2", "a:3", "b:1", "c:1")
    assert wanted_voters(leader, others) == peers("a:1", "b:1", "c:1")
    assert wanted_voters(leader, others[:2]) == peers("a:1", "a:2", "a:3")


def test_no_change_of_voters_leaves_those_that_answer_without_a_majority():
    leader, silent, leaving = voters = peers("a:1", "b:1", "c:1")
    assert next_voters(voters, [leader], answering=[leader, leaving]) == (leader, leaving)
    assert next_voters(voters, [leader, silent], answering=[leader, leaving]) is None
