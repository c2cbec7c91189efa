"""`allow_finished` and `optional` work for the directories that release 0.8 has left."""

import textwrap

import pytest

from tests.memory.tiny_jobs import folders
from tests.releases import memory_directories
from tests.releases.memory_directories import ENVIRONMENT, SCRIPT, unpack
from tests.support.kit.agents import start_agent, stderr_of

DEADLINE_S = 300.0


@pytest.fixture
def run(spawn, tmp_path, monkeypatch):
    """Return a function that runs these lines after the definitions of memory_jobs.py."""
    monkeypatch.chdir(tmp_path)

    def run_lines(lines):
        definitions = SCRIPT.read_text().partition('if __name__ == "__main__"')[0]
        script = tmp_path / "train.py"
        script.write_text(f"{definitions}{textwrap.dedent(lines)}\ndist.barrier()\n")
        options = ["--standalone", "--no-standby", "--nproc-per-node=2"]
        job = start_agent(spawn, tmp_path, *options, str(script), **ENVIRONMENT)
        assert job.wait(DEADLINE_S) == 0, job.output()
        return memory_directories.weights_in(job.stdout_path.read_text()), stderr_of(job)

    return run_lines


def test_a_finished_training_is_loaded_with_other_objects_and_a_dropped_key_is_named(run, tmp_path):
    directory = unpack("0.8.0", "ddp", "finished", tmp_path / "resume")
    weights, log = run("""
        dist.init_process_group("gloo")
        objects = {"model": Net(), "progress": {"step": 0, "tokens": 0}, "ema": Net()}
        optional = ["ema", "optimizer", "scheduler"]
        memory = es.MemoryCheckpointer(objects, allow_finished=True, optional=optional, **OPTIONS)
        for _ in memory.epochs(1):
            sys.exit("no epoch is left")
        after_step(objects["progress"]["step"], objects["model"])
    """)

    assert weights == {4: memory_directories.undisturbed_weights("0.8.0", "ddp")[4]}
    assert "the resume drops progress.tokens" in log
    assert "step-4-final" in folders(directory)
    assert [it.name.partition("-g")[0] for it in directory.glob("kept.*")] == ["kept.step-4-final"]


@pytest.mark.extra
@pytest.mark.parametrize("trainer", ["huggingface", "lightning"])
def test_a_trainer_loads_its_finished_training_and_makes_no_step(run, tmp_path, trainer):
    unpack("0.8.0", trainer, "finished", tmp_path / "resume")
    weights, _ = run(f"""
        OPTIONS["allow_finished"] = True
        net = Net()
        Net = lambda: net
        {trainer}(1)
        after_step(-1, net)
    """)

    assert weights == {-1: memory_directories.undisturbed_weights("0.8.0", trainer)[4]}
