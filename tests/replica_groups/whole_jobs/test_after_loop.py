"""The exit code tells whether the script's work is done.

tests/replica_groups/faults_by_line has a fault at each line. These are the stories that one fault does not tell.
"""

import pytest

from tests.replica_groups.whole_jobs.counting_script import (
    FRAME,
    START,
    codes_of,
    steps_in,
    steps_in_final_state,
)
from tests.support.kit.agents import script

pytestmark = pytest.mark.soak


@pytest.mark.parametrize(
    ("loop", "options", "code"),
    [
        ("for _ in manager.steps(5):", ["--no-progress-timeout=1"], 1),
        ("for _ in manager.steps(5):", ["--max-restarts=0"], 1),
        # A script that counts by itself would train on if it started again.
        ("for _ in range(5):", [], 1),
        ("while manager.current_step() < 5:", [], 1),
    ],
)
def test_a_failed_export_fails_the_job_and_leaves_the_weights_on_the_disk(
    start, tmp_path, loop, options, code
):
    source = f"""
with es.Manager(min_replicas=2) as manager:
    wrap(manager, net)
    {loop}
        step()
if manager.is_main:
    torch.save(net.state_dict(), "missing/model.pt")
"""
    job = start(*options, script(tmp_path, FRAME + source))
    assert codes_of(job) == [code], job.log
    assert steps_in_final_state(tmp_path) == {5.0}


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_checkpointer_resumes_from_the_final_state_with_the_optimizer(
    start, tmp_path, is_sharded
):
    source = f"""
dist.init_process_group("gloo")
if {is_sharded}:
    from torch.distributed.fsdp import fully_shard
    fully_shard(net, mesh=dist.init_device_mesh("cpu", (2,)))
with es.Manager(min_replicas=2) as manager:
    wrap(manager, net)
    optimizer.param_groups[0]["momentum"] = 0.5
    for path in sys.argv[1:]:
        es.Checkpointer(manager, path)
    for _ in manager.steps(2 + len(sys.argv[1:])):
        step()
weight = net.weight.full_tensor() if {is_sharded} else net.weight
if manager.is_main:
    torch.save(dict(weight=weight), "model.pt" if sys.argv[1:] else "missing/model.pt")
dist.destroy_process_group()
"""
    path = script(tmp_path, FRAME + source)
    job = start("--max-restarts=0", path, ranks=2)
    assert 1 in codes_of(job), job.log
    assert steps_in_final_state(tmp_path) == {1 + 1.5}
    (final,) = tmp_path.glob("everstep-final-*")
    start(path, final, ranks=2).wait()
    assert steps_in("model.pt") == {1 + 1.5 + 1.75}


@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_that_hangs_after_the_loop_holds_the_job_only_for_its_timeout(start, tmp_path, rank):
    source = f"""
for _ in manager.steps(5):
    step()
if manager.rank == {rank}:
    threading.Event().wait()
"""
    job = start("--no-progress-timeout=1", script(tmp_path, FRAME + START + source))
    assert codes_of(job) == [1], job.log
    assert "idle" in job.log
    assert bool(list(tmp_path.glob("everstep-final-*"))) == (rank == 0)


def test_a_script_that_fails_between_two_loops_makes_each_step_once(start, tmp_path):
    source = """
for _ in manager.steps(3):
    step()
if manager.is_main and is_first("raised"):
    raise OSError("the storage has failed")
for _ in manager.steps(203):
    step()
    time.sleep(0 if manager.num_participants() == 2 else 1)
if manager.is_main:
    torch.save(net.state_dict(), "model.pt")
"""
    start(script(tmp_path, FRAME + START + source)).wait()
    assert steps_in("model.pt") == {203.0}


@pytest.mark.parametrize("slow_rank", [0, 1])
def test_a_signal_between_the_ends_of_two_ranks_leaves_neither_waiting(start, tmp_path, slow_rank):
    source = f"""
for _ in manager.steps(5):
    step()
if manager.rank == {slow_rank} and is_first("signalled"):
    # Meanwhile the other rank ends its script, and waits for this one.
    time.sleep(1)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(1)
"""
    job = start(script(tmp_path, FRAME + START + source), ranks=2).wait()
    assert "has failed" not in job.log
    assert "died" not in job.log


def test_a_sharded_model_is_exported_whole_after_the_main_rank_was_killed(start, tmp_path):
    source = """
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
fully_shard(net, mesh=dist.init_device_mesh("cpu", (2,)))
with es.Manager(min_replicas=2) as manager:
    wrap(manager, net)
    for _ in manager.steps(5):
        step()
weight = net.weight.full_tensor()
if manager.is_main:
    if is_first("killed"):
        os.kill(os.getpid(), signal.SIGKILL)
    torch.save({"weight": weight}, "model.pt")
dist.destroy_process_group()
"""
    job = start(script(tmp_path, FRAME + source), ranks=2).wait()
    assert "run the code after the training loop" in job.log
    assert steps_in("model.pt") == {5.0}


def test_a_replacement_that_exits_with_0_before_it_has_joined_starts_again(start, tmp_path):
    source = """
if os.environ["REPLICA_GROUP_ID"] == "1" and os.path.exists("killed") and is_first("exited"):
    sys.exit(0)
manager = es.Manager(min_replicas=2).start()
manager.leave_with_script()
wrap(manager, net)
for number in manager.steps(9):
    if (manager.rank, number) == (1, 3) and is_first("killed"):
        os.kill(os.getpid(), signal.SIGKILL)
    step()
"""
    job = start(script(tmp_path, FRAME + source)).wait()
    assert "exited with 0 before it had joined" in job.log
