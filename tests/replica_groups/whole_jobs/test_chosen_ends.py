"""The exit codes are true when a script ends on purpose, or when one rank ends without the others."""

import pytest

from tests.replica_groups.whole_jobs.counting_script import (
    FRAME,
    START,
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
        "sys.exit(1) if manager.is_main else None",
    ],
)
def test_an_exit_with_an_error_after_the_loop_is_final(start, tmp_path, leave):
    source = f"""
has_diverged = False
for number in manager.steps(9):
    step()
    if has_diverged := number == 4:
        break
if has_diverged:
    {leave}
else:
    Path("published").touch()
"""
    job = start(script(tmp_path, FRAME + START + source))
    assert codes_of(job) == [93], job.log
    assert "that exit is final" in job.log
    assert not (tmp_path / "published").exists()
    assert steps_in_final_state(tmp_path) == {5.0}


@soak
def test_an_exception_that_a_wrapper_turns_into_exit_code_1_is_still_retried(start, tmp_path):
    source = """
for _ in manager.steps(5):
    step()
try:
    if manager.is_main:
        torch.save(net.state_dict(), "missing/model.pt" if is_first("failed") else "model.pt")
except Exception:
    sys.exit(1)
"""
    start(script(tmp_path, FRAME + START + source)).wait()
    assert steps_in("model.pt") == {5.0}


@soak
def test_a_rank_that_is_killed_after_the_loop_fails_its_node(start, tmp_path):
    source = """
for _ in manager.steps(5):
    step()
if manager.rank == 1:
    os.kill(os.getpid(), signal.SIGKILL)
"""
    job = start(script(tmp_path, FRAME + START + source), on_nodes=True)
    assert sorted(codes_of(job)) == [0, 1], job.log


@soak
@pytest.mark.parametrize(("fails_in", "code"), [(3, 0), (1, 93)])
def test_a_whole_epoch_without_the_main_ranks_error_resets_the_count(
    start, tmp_path, fails_in, code
):
    source = f"""
es.Checkpointer(manager, "checkpoints", every_steps=3)
sampler = es.DistributedSampler(manager, range(3), batch_size=1)
loader = torch.utils.data.DataLoader(range(3), batch_sampler=sampler)
for _ in sampler.epochs(10**9):
    for _ in sampler.batches(loader):
        step()
    is_first(f"epoch {{os.getpid()}} {{sampler.epoch}}")
    if len(list(Path().glob(f"epoch {{os.getpid()}} *"))) == {fails_in}:
        if any(is_first(f"raised {{number}}") for number in range(3)):
            raise TypeError("a rare bug")
        break
"""
    job = start(script(tmp_path, FRAME + START + source), groups=1)
    assert codes_of(job) == [code], job.log


@soak
@pytest.mark.parametrize(("every", "code"), [(5, 0), (10**9, 93)])
def test_a_checkpoint_resets_that_count_in_a_loop_without_epochs(start, tmp_path, every, code):
    source = f"""
es.Checkpointer(manager, "checkpoints", every_steps={every})
for own_steps, _ in enumerate(manager.steps(10**9)):
    step()
    threading.Event().wait(0.02)
    if own_steps == 20:
        if any(is_first(f"raised {{number}}") for number in range(3)):
            raise TypeError("a rare bug")
        break
"""
    job = start(script(tmp_path, FRAME + START + source), groups=1)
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
