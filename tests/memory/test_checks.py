"""The log says "matches" of a right resume, and names what is wrong with any other."""

import json
import re

import pytest

from tests.memory import resumes
from tests.support.kit.agents import start_agent, stderr_of

DEADLINE_S = 240.0

DDP_SCRIPT = """
import torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
import everstep as es
from tests.memory.scripts import wait_for_save

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
names = ("right", "subgroup", "ignored", "bypassed", "flipped", "flipped_small", "flipped_frozen")
widths = dict.fromkeys(names, 4096) | {"flipped_small": 1500}
models = {it: nn.Sequential(nn.Linear(2, n), nn.BatchNorm1d(n)) for it, n in widths.items()}
models["flipped_frozen"][0].requires_grad_(False)
DDP._set_params_and_buffers_to_ignore_for_model(models["ignored"], ["0.bias"])
groups = {"subgroup": dist.new_subgroups(1)[0]}
wrappers = {name: DDP(it, process_group=groups.get(name)) for name, it in models.items()}
optimizer = torch.optim.SGD(torch.nn.ModuleDict(models).parameters(), lr=0.1)
objects = wrappers | {"bypassed": models["bypassed"]}
memory = es.MemoryCheckpointer(objects | {"optimizer": optimizer}, every_steps=2)
for step in memory.steps(10):
    wait_for_save(memory)
    for model in (objects if step > 2 else wrappers).values():
        model(torch.randn(4, 2)).exp().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    for name in names[-3:] if (step, dist.get_rank()) == (5, 1) else ():
        models[name][0].weight.data.view(torch.int32)[0, 0] ^= 1
dist.barrier()
"""


def resumed(spawn, folder, names):
    """Return whether each script has ended exactly, and its lines in the log."""
    agent = start_agent(
        spawn, folder, "--no-standby", resumes.__file__, *names, OMP_NUM_THREADS="1"
    )
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    is_exact = dict(map(json.loads, agent.stdout_path.read_text().splitlines()))
    return is_exact, dict(re.findall(r"<(\w+)>([^<]*)", stderr_of(agent)))


def test_the_log_tells_right_resumes_from_wrong_ones_and_neither_falls_back(spawn, tmp_path):
    is_exact, logs = resumed(spawn, tmp_path, resumes.SCRIPTS)

    groups = ("group_of_an_earlier_epoch", "group_of_this_epoch")
    found = ("finds_average", "finds_patience")
    for name in ("nested_average", "masters_and_a_meter", "renames_a_dict", *groups, *found):
        assert is_exact[name], name
        assert re.search(r"matches [^;]* the gradients' norms, the weights' norms", logs[name])
    assert "may be incomplete: the checkpoint has no 'process" in logs["renames_a_dict"]
    assert re.search(r"differs .* gradients' norms deviate by [\d.]+ %", logs["hides_a_scale"])
    assert re.search(r"differs .* weights' norms deviate .* step 8", logs["hides_slow_weights"])
    assert re.search(r"matches .* deviate by 0.0\d+ % .* may be rounding", logs["rounds"])


@pytest.mark.extra
def test_the_ema_of_diffusers_is_restored_whether_it_is_passed_or_not(spawn, tmp_path):
    is_exact, logs = resumed(spawn, tmp_path, resumes.WITH_DIFFUSERS)

    assert is_exact == {"passed": True, "found": True}
    assert "also restored: ema" in logs["found"]


def test_only_parameters_that_ddp_should_keep_equal_are_reported_to_differ(spawn, tmp_path):
    (script := tmp_path / "train.py").write_text(DDP_SCRIPT)
    agent = start_agent(spawn, tmp_path, "--no-standby", "--nproc-per-node", "2", str(script))

    assert agent.wait(DEADLINE_S) == 0, agent.output()
    reported = re.findall(r"parameters of '(\w+)' differ between DDP", stderr_of(agent))
    assert sorted(reported) == ["bypassed", "flipped", "flipped_frozen", "flipped_small"]


def test_a_value_that_cannot_be_saved_is_named_and_uses_no_restart(spawn, tmp_path):
    (script := tmp_path / "train.py").write_text("""
import threading, torch, everstep as es
print("started", flush=True)
optimizer = torch.optim.SGD([{"params": [torch.ones(1)], "guard": threading.Lock()}])
for _ in es.MemoryCheckpointer({"optimizer": optimizer}).steps(5):
    optimizer.step()
""")
    agent = start_agent(spawn, tmp_path, "--no-standby", "--max-restarts", "3", str(script))

    assert agent.wait(DEADLINE_S) != 0
    assert agent.stdout_path.read_text().count("started") == 1
    assert "param_groups.0.guard is a lock, which cannot be saved" in stderr_of(agent)
