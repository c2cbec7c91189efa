"""A stop writes its checkpoint beside the replication, and the log says how long a stop takes."""

import re
import signal

import pytest

from everstep.storage.directory import find_checkpoint
from tests.memory.jobs import spans
from tests.memory.stored_jobs import script
from tests.memory.stored_states import at, node_write, run
from tests.memory.tiny_jobs import joining


def test_a_stop_is_stored_before_its_replication_which_the_leaving_node_completes(
    job, lighthouse, tmp_path
):
    source = """
        def wait_for_the_record(*_):
            deadline = time.monotonic() + 20
            is_stored = lambda: any(Path("kept").glob("step-5-*/checkpoint.jsonl"))
            until(lambda: is_stored() or time.monotonic() > deadline)
            say("is stored:", is_stored())

        t = Tiny(directory="kept", every_steps=1000)
        for step in t.memory.steps(8):
            t.train()
            if step == 4:
                t.memory._session.saver.before_replication = wait_for_the_record
                t.halt()
    """
    options = f"{joining(lighthouse)} --nnodes 2 --node-name"
    runs = [job(source, options=f"{options} {name}") for name in "ab"]
    runs[0].until_halted()
    runs.append(job(source, options=f"{options} c"))
    runs[0].agent.kill(signal.SIGTERM)
    runs = [runs[0].wait(92), runs[1].wait(), runs[2].wait()]

    assert [it for each in runs for it in each.said("is stored:")] == ["True"]
    assert "resuming from the in-memory checkpoint of step 5" in runs[2].log
    assert sorted(step for each in runs for step in each.steps) == spans((1, 8))


@pytest.mark.soak(release=True)
def test_a_replica_that_arrives_during_the_write_makes_up_for_the_lost_node_of_rank_0(tmp_path):
    checkpoint = at(5, ranks=2)
    survivor = node_write(tmp_path, checkpoint, [1])
    replicated = node_write(tmp_path, checkpoint, [1], [0])

    def replicate():
        survivor.add_replicas(replicated.files)
        return []

    assert run(survivor, queued=replicate) == [True]
    replicated.close()
    directory, stored = find_checkpoint(str(tmp_path))
    assert [bytes(directory.open_part(stored, it).map()) for it in stored.parts()] == [b"state"] * 3


def test_the_first_write_logs_a_grace_time_with_a_step_and_two_writes(job, tmp_path):
    (tmp_path / "slow").touch()
    body = "time.sleep(1 if step == 1 else 0); step == 2 and (time.sleep(1), os.unlink('slow'))"
    log = job(script(body, stop=6, keep_every=2)).wait().log

    (found,) = re.findall(r"grace time of (\d+) s .*: (\d+) s for a step .* writes of (\d+) s", log)
    grace_s, step_s, write_s = map(int, found)
    assert min(step_s, write_s) >= 1
    assert abs(grace_s - (step_s + 2 * write_s + 30)) <= 2
