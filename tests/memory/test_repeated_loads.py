"""A resume loads several times, and copies again exactly the tensors that have changed."""

import pytest
import torch

from everstep.memory.loaded_tensors import LoadedTensors
from everstep.memory.state_files import read_state
from everstep.state.objects import Objects
from tests.memory.states import saved, views

ELEMENTS = 1 << 16


def tables(value):
    return {"tables": {name: torch.full((ELEMENTS,), value) for name in ("kept", "changed")}}


def test_a_second_load_reads_only_the_tensor_in_which_an_element_has_changed():
    script = tables(0.0)
    objects = Objects(script)
    loaded = LoadedTensors()
    loaded.is_another_load_coming = True

    def load(files):
        objects.load(read_state(views(files), objects.state(()), objects.dicts(), loaded=loaded))

    load(saved(tables(1.0)))
    # torch does not notice this write.
    script["tables"]["changed"].numpy()[12_345] = 5
    # Other values in the files show what is read.
    load(saved(tables(2.0)))

    assert {name: set(it.tolist()) for name, it in script["tables"].items()} == {
        "kept": {1.0},
        "changed": {2.0},
    }


@pytest.mark.parametrize("edits", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_each_load_calls_load_state_dict_and_undoes_every_change(job, edits):
    source = f"""
        class Halved:
            "It saves half of its values, and doubles the loaded tensor in place."
            def __init__(self):
                self.values = torch.zeros(1 << 16)
            def state_dict(self):
                return {{"half": self.values}}
            def load_state_dict(self, state):
                say("loaded", state["half"].unique().tolist())
                self.values = state["half"].mul_(2)

        t = Tiny()
        t.model.register_buffer("early", torch.zeros(1 << 16))
        t.model.register_buffer("late", torch.zeros(1 << 16))
        halved = Halved()
        t.memory = es.MemoryCheckpointer(t.objects | {{"halved": halved}}, every_steps=2)
        was_restored = t.memory.restore()
        if was_restored and {edits}:
            t.model.early.numpy()[777] = -1
        for epoch in t.memory.epochs(1):
            if was_restored:
                assert t.model.early.eq(2).all()
                t.model.late.numpy()[777] = -1
            for step in t.memory.steps(4):
                assert t.model.early.eq(step).all() and t.model.late.eq(step).all()
                for tensor in (t.model.early, t.model.late, halved.values):
                    tensor += 1
                t.train()
                if step == 2 and once("death"):
                    die()
        t.finish()
    """
    run = job(source, options="--max-restarts 1").wait()

    assert run.said("weight") == ["4.0"]
    assert len(run.said("loaded")) >= 3
    assert set(run.said("loaded")) == {"[2.0]"}
    assert ("the script has changed 'model' after restore()" in run.log) == edits
    assert "'halved' after restore()" not in run.log
