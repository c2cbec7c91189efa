"""A script that asks for them has the whole job's RANK and WORLD_SIZE from its first line on."""

import json

import pytest

from everstep.settings.worker_environment import job_rank_variables
from tests.launcher.observed_job import lighthouse, start, wait_for
from tests.support.kit.agents import script, stderr_of
from tests.support.waiting import wait_until

__all__ = ["lighthouse"]

PATIENCE_S = 180.0
AUTO = ("--replica-groups", "auto")

SCRIPT = """
import json, os, pathlib, sys, threading
at_start = dict(os.environ)

def record(kind, **more):
    variables = {k: int(v) for k, v in at_start.items() if k.endswith(("RANK", "WORLD_SIZE"))}
    with open(pathlib.Path(__file__).with_name(kind), "a") as file:
        file.write(json.dumps(variables | more) + "\\n")

record("starts")
if "never-asks" in sys.argv:
    sys.exit()
if "slow" in sys.argv and "REPLICA_GROUP_ID" not in at_start:
    threading.Event().wait()

from everstep.replica_groups.engine.ranks.restart_as_groups import start_again_with_job_ranks
from everstep.settings.config import own_group
from everstep.settings.worker_environment import show_job_ranks
start_again_with_job_ranks()
if "fails" in sys.argv and at_start["TORCHELASTIC_RESTART_COUNT"] == "0":
    os._exit(1)

import everstep as es
with es.Manager() as manager:
    group = own_group()
    show_job_ranks(manager.rank, manager.world_size, group.rank, group.size)
    assert own_group() == group and int(os.environ["RANK"]) == manager.rank
    record("managers", rank=manager.rank, world_size=manager.world_size, group_size=group.size)
    threading.Event().wait()
"""


class Job:
    def __init__(self, spawn, folder, lighthouse):
        self._where = (spawn, folder, lighthouse)
        self._folder = folder
        self._script = script(folder, SCRIPT)
        self.nodes = []

    def add_node(self, *options, does=""):
        self.nodes.append(start(*self._where, "--no-standby", *options, self._script, does))
        return self.nodes[-1]

    def records(self, kind):
        path = self._folder / kind
        return list(map(json.loads, path.read_text().splitlines())) if path.exists() else []

    def wait_for(self, count, kind="managers"):
        def have_come():
            for node in self.nodes:
                assert node.is_alive(), node.output()
            return len(self.records(kind)) >= count

        wait_until(have_come, PATIENCE_S, every_s=0.1)

    def seen(self, *names, kind="managers"):
        return sorted(tuple(record[name] for name in names) for record in self.records(kind))

    def check_ranks(self, ranks, world_size):
        self.wait_for(len(ranks))
        expected = [(rank, world_size) for rank in ranks]
        assert self.seen("RANK", "WORLD_SIZE") == expected
        assert self.seen("ROLE_RANK", "ROLE_WORLD_SIZE") == expected
        for record in self.records("managers"):
            assert (record["rank"], record["world_size"]) == (record["RANK"], world_size)

    def check_one_quiet_restart(self):
        assert len(self.records("starts")) == 2 * len(self.records("managers"))
        for said in map(stderr_of, self.nodes):
            assert said.count("--job-ranks to start only once") == 1, said
            assert not any(
                word in said for word in ("SIGKILL", "failed", "RANK and WORLD_SIZE were")
            ), said


@pytest.fixture
def job(spawn, tmp_path, lighthouse):
    job = Job(spawn, tmp_path, lighthouse)
    yield job
    for node in job.nodes:
        node.kill()
        node.wait()


@pytest.mark.parametrize("nodes", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_the_option_alone_starts_a_script_once_as_groups_with_torchruns_values(job, nodes):
    for _ in range(nodes):
        job.add_node("--job-ranks", f"--nnodes={nodes}", "--nproc-per-node=2")
    job.check_ranks(range(2 * nodes), 2 * nodes)
    assert len(job.records("starts")) == 2 * nodes
    assert set(job.seen("group_size")) == {(nodes,)}


@pytest.mark.parametrize("nodes", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_an_unconverted_script_is_pointed_to_the_conversion_and_does_not_hang(
    spawn, tmp_path, lighthouse, nodes
):
    plain = script(tmp_path, "import torch.distributed as d; d.init_process_group('gloo')")
    options = ("--job-ranks", f"--nnodes={nodes}", "--nproc-per-node=2", "--no-standby", plain)
    for node in [start(spawn, tmp_path, lighthouse, *options) for _ in range(nodes)]:
        assert node.wait(PATIENCE_S) == 90
        last_line = stderr_of(node).splitlines()[-1]
        assert "everstep help convert" in last_line
        assert "as for FSDP, write --replica-groups auto instead of --job-ranks" in last_line


@pytest.mark.soak
@pytest.mark.parametrize("groups", [AUTO, ()])
def test_one_free_restart_gives_the_workers_of_a_node_torchruns_values(job, groups):
    job.add_node("--nproc-per-node", "2", "--max-restarts", "0", *groups)
    job.check_ranks([0, 1], 2)
    job.check_one_quiet_restart()
    names = ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "group_size")
    assert job.seen(*names) == [(0, 2, 0, 1, 1), (1, 2, 0, 1, 1)]


@pytest.mark.parametrize(
    ("options", "expected"), [(AUTO, [(0, 1), (0, 1)]), (("--job-ranks",), [(0, 2), (1, 2)])]
)
def test_a_script_that_does_not_ask_gets_them_only_by_the_option(job, options, expected):
    node = job.add_node("--nproc-per-node", "2", *options, does="never-asks")
    assert node.wait(PATIENCE_S) == 0, node.output()
    assert job.seen("RANK", "WORLD_SIZE", kind="starts") == expected


@pytest.mark.soak
def test_a_restart_after_a_failure_has_them_at_once(job):
    group = ("--replica-group-id", "1", "--num-replica-groups", "3")
    job.add_node(*group, "--max-restarts", "1", does="fails")
    job.check_ranks([1], 3)
    assert [record["RANK"] for record in job.records("starts")] == [0, 1, 1]


@pytest.mark.soak
def test_a_world_of_nodes_starts_again_once_and_a_replacement_not_at_all(job):
    options = ("--nnodes", "2", "--max-restarts", "0")
    job.add_node(*options)
    job.add_node(*options, does="slow")
    job.check_ranks([0, 1], 2)
    job.check_one_quiet_restart()
    lost = job.nodes.pop()
    lost_rank = int("this node is replica group 1" in stderr_of(lost))
    lost.kill()
    job.add_node(*options)
    job.check_ranks(sorted([0, 1, lost_rank]), 2)
    assert len(job.records("starts")) == 5


@pytest.mark.soak
def test_the_world_is_the_nodes_that_began_the_job_and_a_later_one_is_a_spare(job):
    options = ("--nnodes", "1:3", "--rdzv-conf", "last_call_timeout=1", *AUTO)
    job.add_node(*options)
    job.check_ranks([0], 1)
    job.check_one_quiet_restart()
    wait_for(job.add_node(*options), "this node is a spare")
    assert len(job.records("starts")) == 2


@pytest.mark.soak
def test_each_node_of_one_group_starts_its_workers_again_once(job):
    group = ("--replica-group-id", "1", "--num-replica-groups", "2")
    for _ in range(2):
        job.add_node(*group, "--nnodes", "2", "--nproc-per-node", "2", "--max-restarts", "0")
    job.check_ranks([4, 5, 6, 7], 8)
    job.check_one_quiet_restart()
    assert set(job.seen("GROUP_RANK", "GROUP_WORLD_SIZE", "group_size")) == {(2, 4, 4), (3, 4, 4)}


@pytest.mark.soak
def test_groups_with_names_are_not_started_again_and_are_told_when_to_read_their_rank(job):
    for name in ("gpu01", "gpu02"):
        job.add_node("--replica-group-id", name, "--num-replica-groups", "2")
    job.wait_for(2)
    assert len(job.records("starts")) == 2
    for node in job.nodes:
        assert "Call es.init_process_group() before anything reads them" in stderr_of(node)


def test_job_ranks_that_are_set_again_stay_as_they_are():
    in_group = {"RANK": "3", "WORLD_SIZE": "4", "GROUP_RANK": "1", "GROUP_WORLD_SIZE": "2"}
    once = job_rank_variables(in_group, 11, 12, 3, 4)
    assert (once["GROUP_RANK"], once["GROUP_WORLD_SIZE"]) == ("5", "6")
    assert job_rank_variables(once, 11, 12, 3, 4) == once
