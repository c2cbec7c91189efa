"""What the checkpointer refuses, and what it does without an agent."""

import threading
import time

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep.memory.resuming.first_directory import has_recent_time

MODEL = {"model": torch.nn.Linear(1, 1)}


@pytest.mark.parametrize(
    ("objects", "options", "message"),
    [
        ({"step": 3}, {}, "cannot restore 'step', whose type is int.*in a dict"),
        ({"queue": torch.zeros(1)}, {}, "cannot restore 'queue'"),
        ({"loader": DataLoader([1])}, {}, r"cannot restore 'loader'.*memory.enumerate\(\)"),
        ({"progress": {"best": threading.Lock()}}, {}, "progress.best is a lock"),
        ([MODEL["model"]], {}, "needs a dict of the objects"),
        ({1: {}}, {}, "must be a nonempty string"),
        (MODEL, {"every_steps": 0}, "every_steps=0 must be an integer"),
        (MODEL, {"name": "a\nb"}, "printable characters"),
    ],
)
def test_a_wrong_argument_is_refused_at_once_by_name(objects, options, message):
    with pytest.raises(es.ConfigError, match=message):
        es.MemoryCheckpointer(objects, **options)


def test_a_script_with_a_manager_is_pointed_to_the_checkpointer():
    made_before = es.MemoryCheckpointer(MODEL)
    with es.Manager():
        with pytest.raises(es.ConfigError, match=r"use es\.Checkpointer"):
            es.MemoryCheckpointer(MODEL)
        with pytest.raises(es.ConfigError, match=r"use es\.Checkpointer"):
            next(made_before.steps(3))


def test_without_an_agent_the_loops_only_count_and_one_line_says_so(spawn):
    source = """
import everstep as es
memory = es.MemoryCheckpointer({"progress": {}})
print([(epoch, *item) for epoch in memory.epochs(1, 3) for item in memory.enumerate("ab")])
print(list(memory.steps(2)), len(memory.enumerate("abc")))
"""
    script = spawn(["-c", source])
    assert script.wait() == 0, script.output()
    assert script.read_line() == "[(1, 0, 'a'), (1, 1, 'b'), (2, 0, 'a'), (2, 1, 'b')]"
    assert script.read_line() == "[0, 1] 3"
    assert script.stderr_path.read_text().count("in-memory checkpoints are off") == 1


def test_a_misspelled_option_is_refused_with_the_right_name():
    with pytest.raises(TypeError, match=r"'every_step'\. Did you mean 'every_steps'"):
        es.MemoryCheckpointer({"model": torch.nn.Linear(1, 1)}, every_step=5)


@pytest.mark.parametrize(
    "name", ["%Y-%m-%d/%H-%M-%S", "run_%m%d_%H%M", "%d.%m.%Y-%H:%M", "%b%d_%H-%M-%S_node7", "%s"]
)
def test_a_directory_that_is_named_after_this_start_is_recognized(name):
    assert has_recent_time(time.strftime(f"/runs/{name}/resume"))
    two_days_ago = time.localtime(time.time() - 48 * 3600)
    assert not has_recent_time(time.strftime(f"/runs/{name}/resume", two_days_ago))
