"""The exit code tells whether the script's work is done.

tests/replica_groups/faults_by_line has a fault at each line. These are the stories that one fault does not tell.
"""

import signal

import pytest

from tests.replica_groups.converted_scripts.counting_script import (
    CONVERTED,
    FRAME,
    codes_of,
    steps_in,
    steps_in_final_state,
)
from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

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
    job = start(*options, script(tmp_path, FRAME + source), grouping="--replica-groups=auto")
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
    job = start("--max-restarts=0", path, ranks=2, grouping="--replica-groups=auto")
    assert 1 in codes_of(job), job.log
    assert steps_in_final_state(tmp_path) == {1 + 1.5}
    (final,) = tmp_path.glob("everstep-final-*")
    start(path, final, ranks=2, grouping="--replica-groups=auto").wait()
    assert steps_in("model.pt") == {1 + 1.5 + 1.75}


@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_that_hangs_after_the_loop_holds_the_job_only_for_its_timeout(start, tmp_path, rank):
    source = f"""
for _ in manager.steps(0, 5):
    step()
if dist.get_rank() == {rank}:
    threading.Event().wait()
if {rank} == 0:
    dist.barrier()
"""
    job = start("--no-progress-timeout=1", script(tmp_path, FRAME + CONVERTED + source))
    assert codes_of(job) == [1], job.log
    assert "idle" in job.log
    assert bool(list(tmp_path.glob("everstep-final-*"))) == (rank == 0)


def test_a_script_that_fails_between_two_loops_makes_each_step_once(start, tmp_path):
    source = """
for _ in manager.steps(0, 3):
    step()
if dist.get_rank() == 0 and is_first("raised"):
    raise OSError("the storage has failed")
dist.barrier()
for _ in manager.steps(0, 200):
    step()
    time.sleep(0 if manager.num_participants() == 2 else 1)
if dist.get_rank() == 0:
    torch.save(net.state_dict(), "model.pt")
"""
    start(script(tmp_path, FRAME + CONVERTED + source)).wait()
    assert steps_in("model.pt") == {203.0}


def test_the_code_after_the_loop_runs_on_the_node_that_replaces_that_of_rank_0(start, tmp_path):
    source = """
for _ in manager.steps(0, 5):
    step()
if dist.get_rank() == 0:
    if is_first("exporting"):
        # The export has been under way for a while, so its node has reported the loop's end.
        time.sleep(5)
        print(os.getppid(), file=open("agent", "w"), flush=True)
        threading.Event().wait()
    torch.save(net.state_dict(), "model.pt")
"""
    path = script(tmp_path, FRAME + CONVERTED + source)
    job = start(path, groups=3, on_nodes=True)
    agent = tmp_path / "agent"
    wait_until(lambda: agent.exists() and agent.read_text(), DEADLINE_S)
    (lost,) = (it for it in job.agents if it.pid == int(agent.read_text()))
    lost.kill(signal.SIGKILL)
    job.agents.remove(lost)
    wait_until(lambda: "is waiting for a node to run rank 0" in job.log, DEADLINE_S)
    job.agents += start(path, groups=3, on_nodes=True, only=1).agents
    job.wait()
    assert steps_in("model.pt") == {5.0}


def test_rank_0_is_not_reported_down_if_it_is_signalled_when_the_code_after_its_loop_runs_again(
    start, tmp_path
):
    source = """
for _ in manager.steps(0, 5):
    step()
if dist.get_rank() == 0:
    if is_first("killed"):
        os.kill(os.getpid(), signal.SIGKILL)
    if is_first("signalled"):
        os.kill(os.getpid(), signal.SIGTERM)
    torch.save(net.state_dict(), "model.pt")
"""
    job = start(script(tmp_path, FRAME + CONVERTED + source), groups=1).wait()
    assert steps_in("model.pt") == {5.0}
    assert "without rank 0" not in job.log
    assert "its last iteration" not in job.log


@pytest.mark.parametrize("slow_rank", [0, 1])
def test_a_signal_between_the_ends_of_two_ranks_leaves_neither_waiting(start, tmp_path, slow_rank):
    source = f"""
for _ in manager.steps(0, 5):
    step()
dist.barrier()
if dist.get_rank() == {slow_rank} and is_first("signalled"):
    # Meanwhile the other rank ends its script, and waits for this one.
    time.sleep(1)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(1)
dist.destroy_process_group()
"""
    job = start(script(tmp_path, FRAME + CONVERTED + source), ranks=2).wait()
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
    job = start(script(tmp_path, FRAME + source), ranks=2, grouping="--replica-groups=auto").wait()
    assert "run the code after the training loop" in job.log
    assert steps_in("model.pt") == {5.0}


def test_a_replacement_that_exits_with_0_before_it_has_joined_starts_again(start, tmp_path):
    source = """
if os.environ["RANK"] == "1" and os.path.exists("killed") and is_first("exited"):
    sys.exit(0)
manager = es.init_process_group("gloo")
wrap(manager, net)
is_replacement = os.path.exists("exited")
for _ in manager.steps(0, 10**9):
    step()
    if dist.get_rank() == 1 and is_first("killed"):
        os.kill(os.getpid(), signal.SIGKILL)
    is_back = torch.tensor(float(is_replacement))
    dist.all_reduce(is_back, dist.ReduceOp.MAX)
    if is_back:
        break
"""
    job = start(script(tmp_path, FRAME + source)).wait()
    assert "exited with 0 before it had joined" in job.log
