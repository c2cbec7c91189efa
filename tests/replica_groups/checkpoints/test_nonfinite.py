"""Checkpoints of a training that has diverged do not displace the last finite one."""

import errno
import json

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import everstep as es
from tests.replica_groups.checkpoints.training import (
    Drifting,
    diverge,
    make_net,
    saved,
    wait_for_saves,
)
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import make_step, wrap


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_the_last_finite_checkpoint_is_kept_and_a_resume_prefers_it(tmp_path, caplog, value):
    training = Drifting(tmp_path, every_steps=2)
    diverge(training, at=5, steps=13, value=value)
    assert saved(tmp_path) == [4, 10, 12, 13]
    assert training.run(20, after_step=wait_for_saves).bias.isfinite().all()
    assert training.began_at == 4
    assert f"{tmp_path}/step-13 is skipped: model.bias is not finite" in caplog.text
    assert "another job" not in caplog.text
    assert saved(tmp_path) == [16, 18, 20]


@pytest.mark.parametrize(("value", "resumes_at"), [(torch.nan, 2), (torch.inf, 3)])
def test_a_resume_skips_nan_in_the_optimizers_state_but_no_overflow(tmp_path, value, resumes_at):
    def train():
        with es.Manager() as manager:
            net = make_net()
            model, optimizer = wrap(manager, net, torch.optim.AdamW(net.parameters()))
            es.Checkpointer(manager, tmp_path, every_steps=2, keep=1)
            if began_at := manager.current_step():
                return began_at
            for _ in manager.steps(3):
                make_step(model, optimizer, torch.randn(2, 4))
                wait_for_saves()
            optimizer.state[net[0].weight]["exp_avg_sq"][0, 0] = value
        return 0

    assert (train(), train()) == (0, resumes_at)


def test_without_a_finite_checkpoint_the_job_resumes_from_the_newest(tmp_path, caplog):
    training = Drifting(tmp_path, every_steps=2)
    diverge(training, at=1, steps=8)
    training.run(8)
    assert (training.began_at, saved(tmp_path)) == (8, [4, 6, 8])
    assert f"model.bias is not finite in {tmp_path}/step-8" in caplog.text


def test_masks_and_buffers_may_become_infinite(tmp_path):
    net = torch.nn.Linear(4, 2)
    net.register_buffer("best_losses", torch.zeros(2))

    def mask(step):
        wait_for_saves()
        if step == 3:
            net.bias.data[0] = -torch.inf
            net.best_losses.copy_(torch.tensor([torch.inf, torch.nan]))

    Drifting(tmp_path, every_steps=2).run(10, net, mask)
    assert saved(tmp_path) == [6, 8, 10]


def test_a_weight_that_never_was_finite_hides_no_divergence(tmp_path):
    net = torch.nn.Linear(4, 1)
    net.limit = torch.nn.Parameter(torch.tensor(torch.inf))
    training = Drifting(tmp_path, every_steps=2)
    diverge(training, at=5, steps=12, net=net)
    training.run(0, net)
    assert training.began_at == 4


def test_a_checkpoint_of_an_earlier_release_is_checked_when_it_is_read(tmp_path):
    training = Drifting(tmp_path, every_steps=2)
    diverge(training, at=3, steps=6)
    for file in tmp_path.glob("step-*/everstep-*.json"):
        proof = json.loads(file.read_text())
        proof.pop("nonfinite", None)
        file.write_text(json.dumps(proof))
    training.run(0)
    assert training.began_at == 2


def test_a_full_disk_does_not_cost_the_last_finite_checkpoint(tmp_path, faulty):
    def hold_three(call, path):
        if call == "write" and len(list(tmp_path.glob("*/.metadata"))) >= 3:
            raise OSError(errno.ENOSPC, "No space left on device")

    faulty.before = hold_three
    diverge(Drifting(faulty.url(tmp_path), every_steps=2), at=3, steps=10)
    assert saved(tmp_path) == [2, 8, 10]


def test_an_emergency_save_that_is_not_finite_is_skipped(tmp_path):
    def train():
        with es.Manager() as manager:
            model, optimizer = wrap(manager, make_net(), skip_nonfinite=False)
            es.Checkpointer(manager, tmp_path, every_steps=2)
            if began_at := manager.current_step():
                return began_at
            for step in manager.steps(9):
                if step == 3:
                    raise KeyboardInterrupt
                make_step(model, optimizer, torch.full((2, 4), torch.nan if step == 2 else 1.0))
        return 0

    with pytest.raises(KeyboardInterrupt):
        train()
    assert (saved(tmp_path), train()) == ([2, 3], 2)


def spoil_one_shard(manager, group, folder):
    net = fully_shard(torch.nn.Linear(4, 2), mesh=init_device_mesh("cpu", (2,)))
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, folder, every_steps=2, keep=1)
    began_at = manager.current_step()
    for _ in manager.steps(3):
        make_step(model, optimizer, torch.ones(2, 4))
    if torch.distributed.get_rank() == 1:
        net.bias.detach().to_local().fill_(torch.nan)
    return began_at


@pytest.mark.soak(release=True)
def test_one_shard_that_is_not_finite_takes_all_ranks_of_all_groups_back(tmp_path):
    on = Processes(ranks=2, has_process_group=True)
    run_groups(2, spoil_one_shard, tmp_path, on=on)
    assert run_groups(2, spoil_one_shard, tmp_path, on=on) == [2] * 4
