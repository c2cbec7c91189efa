"""A job whose groups do not share the Checkpointer's directory stops before its first step."""

import concurrent.futures
import threading

import pytest
import torch

import everstep as es
from tests.replica_groups.checkpoints.training import saved
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.kit.rejoins import with_a_rejoin

SCRIPT = """
import os, sys, torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

with es.Manager() as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    es.Checkpointer(manager, sys.argv[1].format(os.environ["REPLICA_GROUP_ID"]))
    for _ in manager.steps(3):
        make_step(model, optimizer, torch.ones(4))
        print("trained")
"""


def train(manager, folder):
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    es.Checkpointer(manager, folder)
    for _ in manager.steps(3):
        make_step(model, optimizer, torch.ones(4))


@pytest.mark.parametrize("ranks", ["2", pytest.param("1", marks=pytest.mark.soak)])
def test_the_job_exits_with_90_and_trains_once_the_directory_is_shared(spawn, tmp_path, ranks):
    command = ["--replica-groups", "2", "--nproc-per-node", ranks, script(tmp_path, SCRIPT)]
    job = start_agent(spawn, tmp_path, "--max-restarts", "auto", *command, f"{tmp_path}/node{{}}")
    assert job.wait(120) == 90, stderr_of(job)
    assert "do not share their directory for checkpoints" in stderr_of(job)
    assert "trained" not in job.stdout_path.read_text()
    job = start_agent(spawn, tmp_path, *command, f"{tmp_path}/node0")
    assert job.wait(120) == 0, stderr_of(job)
    assert saved(tmp_path / "node0") == [3]
    assert not list(tmp_path.glob("node*/.probe*"))


def test_two_paths_may_lead_to_one_directory(tmp_path):
    (tmp_path / "0").mkdir()
    (tmp_path / "1").symlink_to("0")
    run_groups(2, lambda manager, group: train(manager, tmp_path / str(group)))
    assert saved(tmp_path / "0") == [3]


def test_a_group_whose_listings_are_stale_for_a_while_is_not_refused(tmp_path, faulty):
    stale = tmp_path / "stale"
    stale.mkdir()
    (tmp_path / "shared").mkdir()
    (tmp_path / "view").symlink_to("stale")
    listings = []
    has_joined = threading.Event()

    def refresh_at_the_third_listing(call, path):
        if call == "ls" and list(tmp_path.glob("shared/.probe*")) and has_joined.is_set():
            listings.append(path)
            if sum(it.endswith("view") for it in listings) == 3:
                (tmp_path / "new").symlink_to("shared")
                (tmp_path / "new").replace(tmp_path / "view")

    def two_views(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        es.Checkpointer(manager, faulty.url(tmp_path / ("view" if group else "shared")))
        if opened.wait() == 0:
            has_joined.set()
        return bool(make_step(model, optimizer, torch.ones(4)))

    opened = threading.Barrier(2)
    faulty.before = refresh_at_the_third_listing
    assert run_groups(2, two_views) == [True, True]
    assert (tmp_path / "view").resolve().name == "shared"


def test_a_group_that_rejoins_with_another_directory_does_not_stop_the_job(tmp_path, caplog):
    def loop(run):
        model, optimizer = wrap(run.manager, torch.nn.Linear(4, 1))
        es.Checkpointer(run.manager, tmp_path / f"rejoined {run.has_rejoined}")
        while run.manager.current_step() < run.end:
            run.note(make_step(model, optimizer, run.batch(4)))

    assert len(with_a_rejoin(loop)) == 2
    assert "specify different directories for checkpoints" in caplog.text


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_late_group_trains_but_reports_a_directory_that_is_its_own(tmp_path, caplog, is_shared):
    """Group 0 begins the job alone, and leaves it to group 1."""
    (tmp_path / "0").mkdir()
    if is_shared:
        (tmp_path / "1").symlink_to("0")
    has_begun = threading.Event()

    def run_group(group):
        assert group == 0 or has_begun.wait(60)
        with es.Manager(lighthouse=address, replica_group_id=group, replica_groups=1) as manager:
            model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
            checkpointer = es.Checkpointer(manager, tmp_path / str(group))
            checkpointers[group] = checkpointer
            steps_alone = 0
            while steps_alone < 3:
                result = make_step(model, optimizer, torch.ones(4))
                has_begun.set()
                if group == 0 and result.participants == 2:
                    manager.drain()
                steps_alone += group == 1 and result.participants == 1

    checkpointers = {}
    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as lighthouse:
        address = lighthouse.address
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            first, late = pool.submit(run_group, 0), pool.submit(run_group, 1)
            assert isinstance(first.exception(60), es.GroupDrained)
            late.result(60)
    assert saved(tmp_path / "1")
    assert ("does not share the job's directory" in caplog.text) != is_shared
    failure = checkpointers[1].failure
    assert failure is None if is_shared else str(tmp_path / "1") in failure
