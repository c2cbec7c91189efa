"""A folder has one owner: the job that was started last, unless an earlier one provably trains."""

import contextlib
import queue
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import everstep as es
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.replica_groups.checkpoints.ownership import CLAIMS_KEPT
from tests.replica_groups.checkpoints.training import (
    Drifting,
    contents,
    flip_in,
    same,
    saved,
    wait_for_saves,
)
from tests.support.kit.groups import DEADLINE_S, run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.waiting import wait_until


def elsewhere(run):
    """Run another job to its end, on a thread, since a thread has one Manager."""
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(run).result()


def test_a_job_that_begins_at_step_0_says_why(tmp_path, caplog):
    Drifting(tmp_path).run(1)
    assert f"the job begins at step 0: {tmp_path} has no checkpoint" in caplog.text
    assert "another job" not in caplog.text


def test_a_later_start_takes_the_folder_over_at_once_and_says_when_it_was_used(tmp_path, caplog):
    (tmp_path / ".owner-7-abc-86400").touch()
    Drifting(tmp_path).run(1)
    assert f"has written to {tmp_path} (since 1970-01-02 00:00:00 UTC)" in caplog.text
    assert saved(tmp_path) == [1]


def test_an_ordinary_resume_says_when_its_checkpoint_was_saved_and_warns_of_nobody(
    tmp_path, caplog
):
    Drifting(tmp_path).run(1)
    Drifting(tmp_path).run(2)
    assert "the job resumes at step 1" in caplog.text
    assert "; saved 20" in caplog.text
    assert "another job" not in caplog.text


def test_the_earlier_job_moves_to_a_subfolder_and_touches_nothing_of_the_later(tmp_path, caplog):
    later = {}

    def start_later_job(step):
        wait_for_saves()
        if step == 3:
            later["net"] = elsewhere(lambda: Drifting(tmp_path).run(4))
            later["files"] = contents(tmp_path)

    earlier = Drifting(tmp_path, every_steps=2, keep=1).run(6, after_step=start_later_job)
    (subfolder,) = tmp_path.glob("job-*")
    assert f"another job has taken {tmp_path} over" in caplog.text
    assert f"This job saves into {subfolder} from now on" in caplog.text
    assert later["files"].items() <= contents(tmp_path).items()
    assert (saved(tmp_path), saved(subfolder)) == ([2, 4], [6])
    assert same(Drifting(tmp_path).run(0), later["net"])
    assert f"{subfolder} has a checkpoint of step 6" in caplog.text
    assert same(Drifting(subfolder).run(0), earlier)


def test_two_jobs_that_write_the_same_step_at_once_do_not_mix(tmp_path, faulty):
    later = []

    def start_later_job(call, path):
        if call == "write" and path.endswith(".distcp") and not later:
            later.append(None)
            later[0] = elsewhere(lambda: Drifting(tmp_path).run(1))

    faulty.before = start_later_job
    earlier = Drifting(faulty.url(tmp_path)).run(1)
    (subfolder,) = tmp_path.glob("job-*")
    assert not same(earlier, later[0])
    assert same(Drifting(tmp_path).run(0), later[0])
    assert same(Drifting(subfolder).run(0), earlier)


def test_a_step_that_is_saved_again_can_be_turned_back_into_the_earlier_save(tmp_path):
    earlier = Drifting(tmp_path / "earlier").run(1)
    step = tmp_path / "job" / "step-1"
    later = Drifting(step.parent).run(
        1, after_step=lambda _: (tmp_path / "earlier" / "step-1").rename(step)
    )
    assert same(Drifting(step.parent).run(0), later)
    (backup,) = step.glob("everstep-*.replaced-metadata")
    backup.replace(step / ".metadata")
    assert same(Drifting(step.parent).run(0), earlier)


def test_a_job_that_loses_the_folder_after_a_save_deletes_nothing(tmp_path, faulty):
    Drifting(tmp_path).run(1)

    def take_over(call, path):
        if call == "mv" and path.endswith(".metadata.tmp"):
            (tmp_path / ".owner-9-abc-0").touch()

    faulty.after = take_over
    Drifting(faulty.url(tmp_path), keep=1).run(2)
    assert saved(tmp_path) == [1, 2]


def test_a_script_that_does_not_fit_the_checkpoint_takes_nothing_over(tmp_path):
    Drifting(tmp_path).run(1)
    before = contents(tmp_path)
    with pytest.raises(es.ConfigError, match="saved by another script"):
        Drifting(tmp_path).run(2, torch.nn.Linear(4, 2))
    assert contents(tmp_path) == before


def test_a_tensor_that_does_not_fit_the_checkpoint_is_named_as_the_script_names_it(tmp_path):
    Drifting(tmp_path).run(1)
    net = torch.nn.Linear(4, 1)
    net.register_buffer("gathered", torch.ones(1))
    with pytest.raises(es.ConfigError, match=r"model\.gathered is missing in the checkpoint"):
        Drifting(tmp_path).run(2, net)


def test_old_claims_do_not_pile_up(tmp_path):
    for number in range(30):
        (tmp_path / f".owner-{number}-abc-0").touch()
    Drifting(tmp_path).run(1)
    assert len([*tmp_path.glob(".owner-*")]) == CLAIMS_KEPT + 1


def make_job(manager, folder):
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, folder, every_steps=1, keep=1)

    def train(steps, *, other_ends_at=None):
        for _ in manager.steps(steps):
            wait_for_saves()
            if manager.current_step() == other_ends_at:
                # A late mark would make the folder again, after this group has deleted it.
                mark = f"step-{other_ends_at}/everstep.finished"
                wait_until(lambda it=mark: any(folder.rglob(it)), DEADLINE_S)
            make_step(model, optimizer, torch.randn(6, 4))

    return train


def test_a_start_leaves_the_folder_to_a_job_whose_lighthouse_says_that_it_trains(tmp_path, caplog):
    def later(manager, group):
        make_job(manager, tmp_path)(9 if group else 7, other_ends_at=7)

    def earlier(manager, _):
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        es.Checkpointer(manager, tmp_path, every_steps=1, keep=1)
        for _ in manager.steps(4):
            make_step(model, optimizer, torch.randn(6, 4))
            wait_for_saves()
            if manager.current_step() == 2:
                url = f"http://{lighthouse.address}"
                target = LinkTarget(url=url, credentials=Credentials(job_id="default"))
                wait_until(lambda t=target: job_status(t)["summary"]["step"] == 2, 60.0)
                run_groups(2, later)

    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as lighthouse:
        run_groups(1, earlier, lighthouse=lighthouse.address)
        (subfolder,) = tmp_path.glob("job-*")
        assert f"{tmp_path} belongs to another job, which is still training" in caplog.text
        assert (saved(tmp_path), saved(subfolder)) == ([4], [9])
        # The lighthouse outlives the job, which proves nothing.
        run_groups(1, later)
        assert saved(tmp_path) == [7]


@pytest.mark.parametrize(
    "note", [b"\xff", b'{"history": "h", "lighthouse": ["http://[", "x://h:p"]}']
)
def test_a_claim_with_a_useless_note_is_taken_over(tmp_path, note):
    (tmp_path / ".owner-7-abc-0").write_bytes(note)
    Drifting(tmp_path).run(1)
    assert saved(tmp_path) == [1]


def test_a_group_that_writes_in_place_of_another_is_the_same_job(tmp_path, caplog):
    def script(manager, group):
        make_job(manager, tmp_path)(4 if group else 2, other_ends_at=2)
        wait_for_saves()

    run_groups(2, script)
    assert saved(tmp_path) == [4]
    assert "another job" not in caplog.text


# ---- the job in the subfolder outlives the owner


class Running:
    """A job with a lighthouse of its own, which saves every step, and trains when it is told to."""

    def __init__(self, folder):
        self._folder = folder
        self._goals = queue.SimpleQueue()
        self._reached = queue.SimpleQueue()
        self._stack = contextlib.ExitStack()
        self.net = torch.nn.Linear(4, 1)

    def start(self):
        lighthouse = es.Lighthouse.in_thread(es.LighthouseSettings(port=0))
        self.address = self._stack.enter_context(lighthouse).address
        threads = self._stack.enter_context(ThreadPoolExecutor(1))
        ending = threads.submit(run_groups, 1, self._script, lighthouse=self.address)
        self._stack.callback(ending.result)
        self._stack.callback(self._goals.put, None)
        self.began_at = self._reached.get(timeout=DEADLINE_S)

    def train_to(self, step):
        self._goals.put(step)
        self._reached.get(timeout=DEADLINE_S)
        target = LinkTarget(url=f"http://{self.address}", credentials=Credentials(job_id="default"))
        wait_until(lambda: job_status(target)["summary"]["step"] > 0, DEADLINE_S)
        return self

    def end(self):
        self._stack.close()

    def _script(self, manager, _):
        manager.register("model", self.net)
        es.Checkpointer(manager, self._folder, every_steps=1, keep=2)
        goal = 0
        while True:
            manager.start_step()
            wait_for_saves()
            if manager.current_step() >= goal:
                self._reached.put(manager.current_step())
                if (goal := self._goals.get()) is None:
                    return
            assert manager.should_commit()
            torch.nn.init.normal_(self.net.weight)


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:

        def start():
            job = Running(tmp_path)
            stack.callback(job.end)
            job.start()
            return job

        yield start


@pytest.fixture
def successor(start):
    """A job at step 6, which was started before the folder's owner ended at step 3."""
    old = start().train_to(2)
    successor = start()
    old.train_to(3).end()
    return successor.train_to(6)


def make_unreachable(folder):
    for claim in folder.glob(".owner-*"):
        claim.write_bytes(b"")


def step_of_next_start(folder):
    training = Drifting(folder)
    training.run(0)
    return training.began_at


def test_a_successor_restarts_from_its_own_step_and_deletes_nothing_of_the_old_job(
    tmp_path, successor, start
):
    successor.end()
    before = contents(tmp_path)
    requeued = start()
    assert requeued.began_at == 6
    assert same(requeued.net, successor.net)
    requeued.train_to(10).end()
    assert before.items() <= contents(tmp_path).items()
    assert (saved(tmp_path), step_of_next_start(tmp_path)) == ([2, 3, 9, 10], 10)


def test_a_job_never_resumes_from_the_subfolder_of_another_command(tmp_path, start, monkeypatch):
    def with_rate(rate):
        monkeypatch.setitem(vars(sys), "argv", ["train.py", "--lr", rate])

    with_rate("0.1")
    owner = start().train_to(3)
    with_rate("0.2")
    start().train_to(6).end()
    with_rate("0.1")
    owner.end()
    with_rate("0.3")
    with pytest.raises(es.ConfigError, match=r'step 6, write es.Checkpointer\(manager, ".*/job-'):
        step_of_next_start(tmp_path)
    with_rate("0.2")
    assert step_of_next_start(tmp_path) == 6
    with_rate("0.1")
    assert step_of_next_start(tmp_path) == 3


def test_the_successor_of_a_running_successor_begins_at_its_step(successor, start):
    assert start().began_at == 6


def test_a_damaged_checkpoint_in_the_subfolder_costs_only_its_own_steps(tmp_path, successor):
    successor.end()
    flip_in(next(tmp_path.glob("job-*/step-6")), "model.weight")
    assert step_of_next_start(tmp_path) == 5


def test_a_restarted_successor_falls_back_on_its_subfolder(tmp_path, successor):
    successor.end()
    Drifting(tmp_path).run(7)
    flip_in(tmp_path / "step-7", "model.weight")
    assert step_of_next_start(tmp_path) == 6


def test_a_subfolder_that_a_job_was_given_is_left_to_that_job(tmp_path, successor):
    successor.end()
    Drifting(next(tmp_path.glob("job-*"))).run(7)
    assert step_of_next_start(tmp_path) == 3


def test_a_job_that_outlives_the_duplicate_that_took_its_folder_restarts_from_its_own_step(
    tmp_path, start
):
    kept = start().train_to(2)
    make_unreachable(tmp_path)
    start().train_to(3).end()
    kept.train_to(6).end()
    assert same(Drifting(tmp_path).run(0), kept.net)


def test_what_a_job_saves_after_a_rollback_never_undoes_it(tmp_path, start, rollback):
    unreached = start().train_to(2)
    assert rollback(1, "--folder", tmp_path).code == 0
    unreached.train_to(6).end()
    assert {step_of_next_start(tmp_path) for _ in range(CLAIMS_KEPT + 3)} == {1}


def test_a_rollback_can_be_repeated_for_the_job_that_it_has_displaced(tmp_path, start, rollback):
    job = start().train_to(2)
    assert rollback(1, "--folder", tmp_path).code == 0
    job.train_to(3)
    assert "all groups exit" in rollback(1, "--lighthouse", job.address).text
    with contextlib.suppress(es.EverstepError):
        job.end()


def test_a_rollback_of_a_job_in_a_subfolder_is_refused_with_a_remedy_that_works(
    tmp_path, successor, rollback
):
    (subfolder,) = tmp_path.glob("job-*")
    before = contents(tmp_path)
    for step, *folder in [(2,), (2, "--folder", tmp_path), (5, "--folder", subfolder)]:
        answer = rollback(step, "--lighthouse", successor.address, *folder)
        assert answer.code == 90
        assert f"everstep rollback {step} --folder {subfolder}`" in answer.text
    assert contents(tmp_path) == before
    successor.end()
    assert rollback(5, "--folder", subfolder).code == 0
    assert (step_of_next_start(tmp_path), step_of_next_start(subfolder)) == (5, 5)


def test_the_claim_of_a_group_whose_job_has_a_subfolder_displaces_nobody(tmp_path, start):
    owner = start().train_to(2)
    start().end()
    # This is what a second group writes, which has had no answer from the owner's lighthouse.
    (subfolder,) = tmp_path.glob("job-*")
    (tmp_path / f".owner-2-{subfolder.name.removeprefix('job-')}-0").touch()
    start().end()
    owner.train_to(4)
    assert saved(tmp_path) == [3, 4]
