"""The exit codes are true when a script ends on purpose, or when one rank ends without the others."""

import pytest

from tests.replica_groups.converted_scripts.counting_script import (
    CONVERTED,
    FRAME,
    codes_of,
    steps_in,
    steps_in_final_state,
)
from tests.support.kit.agents import script

soak = pytest.mark.soak


@soak
@pytest.mark.parametrize(
    "leave",
    [
        "sys.exit(3)",
        "sys.exit('diverged')",
        "os._exit(3)",
        "sys.exit(1) if dist.get_rank() == 0 else dist.barrier()",
    ],
)
def test_an_exit_with_an_error_after_the_loop_is_final(start, tmp_path, leave):
    source = f"""
has_diverged = False
for number in manager.steps(0, 9):
    step()
    if has_diverged := number == 4:
        break
if has_diverged:
    {leave}
else:
    Path("published").touch()
"""
    job = start(script(tmp_path, FRAME + CONVERTED + source))
    assert codes_of(job) == [93], job.log
    assert "that exit is final" in job.log
    assert not (tmp_path / "published").exists()
    assert steps_in_final_state(tmp_path) == {5.0}


@soak
def test_an_exception_that_a_wrapper_turns_into_exit_code_1_is_still_retried(start, tmp_path):
    source = """
for _ in manager.steps(0, 5):
    step()
try:
    if dist.get_rank() == 0:
        torch.save(net.state_dict(), "missing/model.pt" if is_first("failed") else "model.pt")
except Exception:
    sys.exit(1)
"""
    start(script(tmp_path, FRAME + CONVERTED + source)).wait()
    assert steps_in("model.pt") == {5.0}


@soak
def test_a_rank_that_is_killed_after_the_loop_fails_its_node(start, tmp_path):
    source = """
for _ in manager.steps(0, 5):
    step()
if dist.get_rank() == 1:
    os.kill(os.getpid(), signal.SIGKILL)
"""
    job = start(script(tmp_path, FRAME + CONVERTED + source), on_nodes=True)
    assert sorted(codes_of(job)) == [0, 1], job.log


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=soak)])
def test_the_job_stops_and_keeps_its_weights_if_only_rank_0_stops_early(start, tmp_path, ranks):
    source = """
for epoch in manager.epochs(0, 10**9):
    step()
    if dist.get_rank() == 0 and epoch == 4:
        break
"""
    job = start(script(tmp_path, FRAME + CONVERTED + source), ranks=ranks)
    assert set(codes_of(job)) == {93}, job.log
    assert "rank 0 left its loop at step 5" in job.log
    assert min(steps_in_final_state(tmp_path)) >= 5


WITHOUT_RANK_0 = """
es.Checkpointer(manager, "checkpoints")
steps_without = 0
for number in manager.steps(0, 10**9):
    step()
    if manager.is_main and number == 3:
        os.kill(os.getppid(), signal.SIGTERM)
    steps_without += manager.num_participants() == 2 and number > 3
    if steps_without:
        threading.Event().wait(0.1)
    if steps_without == 50:
        break
rank = dist.get_rank()
dist.destroy_process_group()
if {exports}:
    Path("exported").touch()
"""


@soak
@pytest.mark.parametrize(("exports", "code"), [("manager.is_main", 0), ("rank == 0", 1)])
def test_after_rank_0_is_drained_the_job_succeeds_if_another_rank_does_its_work(
    start, tmp_path, exports, code
):
    source = FRAME + CONVERTED + WITHOUT_RANK_0.format(exports=exports)
    job = start(script(tmp_path, source), groups=3, on_nodes=True)
    assert sorted(codes_of(job)) == [code, code, 92], job.log
    assert (tmp_path / "exported").exists() == (code == 0)
    assert ("no rank ran code under `rank == 0`" in job.log) == (code == 0)
    assert ("test `manager.is_main` after its loop" in job.log) == (code == 1)


@soak
@pytest.mark.parametrize(("fails_in", "code"), [(3, 0), (1, 93)])
def test_a_whole_epoch_without_rank_0s_error_resets_the_count(start, tmp_path, fails_in, code):
    source = f"""
es.Checkpointer(manager, "checkpoints", every_steps=3)
for own_epochs, _ in enumerate(manager.epochs(0, 10**9), 1):
    for _ in manager.enumerate(range(3)):
        step()
        threading.Event().wait(0.02)
    is_due = dist.get_rank() == 0 and own_epochs == {fails_in}
    if is_due and any(is_first(f"raised {{number}}") for number in range(3)):
        raise TypeError("a rare bug")
    is_done = torch.tensor(float(is_due))
    dist.all_reduce(is_done, dist.ReduceOp.MAX)
    if is_done:
        break
"""
    job = start(script(tmp_path, FRAME + CONVERTED + source))
    assert codes_of(job) == [code], job.log


@soak
@pytest.mark.parametrize(("every", "code"), [(5, 0), (10**9, 93)])
def test_a_checkpoint_resets_that_count_in_a_loop_without_epochs(start, tmp_path, every, code):
    source = f"""
es.Checkpointer(manager, "checkpoints", every_steps={every})
for own_steps, _ in enumerate(manager.steps(0, 10**9)):
    step()
    threading.Event().wait(0.02)
    is_due = dist.get_rank() == 0 and own_steps == 20
    if is_due and any(is_first(f"raised {{number}}") for number in range(3)):
        raise TypeError("a rare bug")
    is_done = torch.tensor(float(is_due))
    dist.all_reduce(is_done, dist.ReduceOp.MAX)
    if is_done:
        break
"""
    job = start(script(tmp_path, FRAME + CONVERTED + source))
    assert codes_of(job) == [code], job.log
    assert (tmp_path / "raised 2").exists()


@soak
@pytest.mark.parametrize(("steps", "code"), [("9 - attempt", 0), ("9", 1)])
def test_an_unchanged_scripts_steps_are_progress_unless_it_fails_at_the_same_count(
    start, tmp_path, steps, code
):
    source = f"""
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
optimizer = torch.optim.SGD(net.parameters())
for _ in range({steps}):
    optimizer.step()
if attempt < 4:
    raise OSError("the storage has failed")
"""
    path = script(tmp_path, FRAME + source)
    job = start("--no-progress-timeout=1", path, groups=1, grouping="--max-restarts=auto")
    assert codes_of(job) == [code], job.log
