"""All starts of a training draw the same random numbers in their setup."""

import random
import textwrap
import types

import numpy
import pytest
import torch

from everstep.memory.resuming.setup_values import checksum_of, find_values
from everstep.state.objects import Objects
from tests.support.kit.agents import script

DRAWS = """
        import random, numpy
        # This is how Hugging Face's `train_test_split` gets its seed.
        _, key, position, *_ = numpy.random.get_state()
        drawn = [key[position % 624], random.random(), numpy.random.rand(), torch.rand(()).item()]
"""


def test_a_restart_and_the_next_job_repeat_the_first_setup(job, tmp_path):
    source = f"""{DRAWS}
        drawn.append(numpy.random.default_rng().random())
        say("setup")
        # A later seed does not hide the draws.
        random.seed(0), numpy.random.seed(0), torch.manual_seed(0)
        fresh = numpy.random.default_rng(list(os.urandom(8))).permutation(50)
        seeded = numpy.random.default_rng(0).permutation(50)
        ignored = numpy.random.default_rng(list(os.urandom(8))).permutation(50)
        t = Tiny(directory="resume", ignore=["ignored"])
        for step in t.memory.steps(int(sys.argv[1])):
            with open(f"drawn-{{RANK}}", "a") as file:
                print(*drawn, file=file)
            t.train()
            if step == 2 and RANK == 0 and once("kill"): die()
    """
    first = job(source, "4", options="--nproc-per-node 2 --max-restarts 1").wait()
    second = job(source, "6", options="--nproc-per-node 2").wait()

    (one,), (other,) = (set(it.read_text().splitlines()) for it in tmp_path.glob("drawn-*"))
    assert set(one.split()).isdisjoint(other.split())
    assert first.agent.stdout_path.read_text().count("setup") == 2
    assert "with the same script and arguments: fresh. " in first.log
    assert second.steps == [5, 6]
    assert "all workers restart: their setup has drawn random numbers" in second.log
    assert "Traceback" not in second.log
    assert "died" not in second.log


@pytest.mark.soak
def test_the_next_job_repeats_a_split_of_an_unseeded_generator(job):
    source = """
        import numpy
        torch.manual_seed(0)
        split = numpy.random.default_rng().permutation(50)
        t = Tiny(directory="resume")
        for step in t.memory.steps(int(sys.argv[1])):
            say("split", *split)
            t.train()
    """
    first, second = job(source, "2").wait(), job(source, "4").wait()

    assert set(first.said("split")) == set(second.said("split"))


@pytest.mark.soak
def test_a_generator_that_no_resume_restores_does_not_repeat_its_first_steps(job):
    source = """
        import numpy
        noise = numpy.random.default_rng()
        t = Tiny(ignore=["noise"])
        for step in t.memory.steps(6):
            say("drew", noise.random())
            t.train()
            if step in (2, 4) and once(f"kill-{step}"): die()
    """
    drawn = job(source, options="--max-restarts 2").wait().said("drew")

    assert len(set(drawn)) == len(drawn)


SETUPS = {
    "only restored weights are drawn": "(weights := list(model.parameters()))[0].data.normal_()",
    "seeded, with an edit": "numpy.random.seed(0); torch.manual_seed(0); table = torch.rand(9) * stop",
}


@pytest.mark.parametrize("setup", SETUPS.values(), ids=SETUPS)
def test_the_next_job_of_other_scripts_sets_up_once(job, setup):
    source = f"""
        import numpy
        stop = int(sys.argv[1])
        os.mkdir(f"job-{{stop}}")
        model = torch.nn.Module()
        model.weight = torch.nn.Parameter(torch.zeros(9))
        {setup}
        ema = model.weight.detach().clone()
        optimizer = torch.optim.SGD(model.parameters())
        memory = es.MemoryCheckpointer({{"model": model, "optimizer": optimizer}}, directory="resume")
        for step in memory.steps(stop):
            optimizer.step()
            ema += 1
    """
    job(source, "4").wait()

    assert "restart" not in job(source, "6").wait().log


@pytest.mark.cold
def test_a_set_keeps_its_order_and_the_draws_of_a_librarys_import_do_not_count(spawn, tmp_path):
    (tmp_path / "site-packages").mkdir()
    for path in ("site-packages/library.py", "own.py"):
        (tmp_path / path).write_text("import random\nrandom.random()")
    source = """
        import os, random, sys
        from everstep.monitor.start_seed import SEED
        __import__(["library", "own"][int(os.environ["RANK"])])
        random.seed(0)
        print(os.environ["RANK"], SEED.has_drawn, *{f"class-{it}" for it in range(9)})
    """
    words = ["run", "--nproc-per-node=2", script(tmp_path, textwrap.dedent(source))]
    agent = spawn(["-m", "everstep", *words], env={"PYTHONPATH": str(tmp_path / "site-packages")})

    assert agent.wait() == 0
    library, own = sorted(it.split() for it in agent.stdout_path.read_text().splitlines())
    assert (library[1], own[1]) == ("False", "True")
    assert library[2:] == own[2:]


def test_a_script_without_a_checkpoint_draws_anew_after_a_restart(job):
    source = f"""{DRAWS}
        own = numpy.random.default_rng()
        say("setup", *drawn, own.random())
        if once("first"): die()
        t = Tiny()
        for step in t.memory.steps(1):
            say("loop", random.random(), numpy.random.rand(), torch.rand(()).item(), own.random())
            if once("second"): die()
            t.train()
    """
    run = job(source, options="--max-restarts 2").wait()

    without_checkpointer, first, second = (set(it.split()) for it in run.said("setup"))
    assert without_checkpointer.isdisjoint(first)
    # The loop may have begun at the script's own checkpoint, and must not repeat its batches.
    assert first == second
    assert set.isdisjoint(*(set(it.split()) for it in run.said("loop")))


def test_the_values_of_a_setup_are_those_that_no_checkpoint_restores():
    def set_up():
        model, target = torch.nn.Linear(4, 4), torch.nn.Linear(4, 4, bias=False)
        model.mask = torch.rand(4)
        progress = {"noise": torch.rand(4)}
        view = model.weight.detach()[0]
        data = types.SimpleNamespace(order=numpy.random.permutation(1000))
        files = [{"path": f"{it}.jpg"} for it in random.sample(range(1000), 1000)]
        tags = ["job", str(random.random())]
        unreadable = [torch.empty(4, device="meta"), torch.rand(4).to_sparse(), object()]
        values = find_values(Objects({"model": model, "progress": progress}))
        del target, view, data, files, tags, unreadable
        return {name: checksum_of(it) for name, it in values.items()}

    first, second = set_up(), set_up()

    differing = {name for name, it in first.items() if second.get(name, it) != it}
    assert differing == {"target.weight", "model.mask", "data.order", "files"}


def test_a_module_may_have_an_attribute_named_buffers_as_megatrons_wrapper_does():
    model = torch.nn.BatchNorm1d(8)
    model.buffers = []

    values = find_values(Objects({"model": model})).values()
    assert not any(it is model.running_mean for it in values)


def test_a_setup_that_names_a_folder_at_random_survives_a_restart(job):
    source = """
        import random
        os.mkdir(f"run-{random.getrandbits(64)}")
        t = Tiny()
        for step in t.memory.steps(6):
            t.train()
            if step == 4 and once("kill"): die()
    """
    assert job(source, options="--max-restarts 2").wait().steps == [1, 2, 3, 4, 5, 5, 6]
