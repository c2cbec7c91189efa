"""What people do with a wrapped module, and what they wrap: a quorum of one shows it."""

import copy
import gc
import io
import weakref
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch.utils.checkpoint import checkpoint

import everstep as es
from tests.replica_groups.gradients.small_net import make_net, train
from tests.support.kit.loop import make_step, sgd, wrap
from tests.support.processes import Spawner


@pytest.fixture
def manager() -> Iterator[es.Manager]:
    with es.Manager() as manager:
        yield manager


def pickled(module: torch.nn.Module) -> torch.nn.Module:
    saved = io.BytesIO()
    torch.save(module, saved)
    saved.seek(0)
    loaded = torch.load(saved, weights_only=False)
    assert isinstance(loaded, torch.nn.Module)
    return loaded


def test_copies_and_pickles_train_by_themselves(manager: es.Manager) -> None:
    net = make_net()
    model, optimizer = wrap(manager, net)
    train(model, optimizer)
    average = torch.optim.swa_utils.AveragedModel(model)
    average.update_parameters(model)
    step, weight = manager.current_step(), next(net.parameters())
    for other in [
        copy.deepcopy(model),
        copy.deepcopy(net),
        average.module,
        pickled(model),
        pickled(net),
    ]:
        assert torch.equal(next(other.parameters()), weight)
        train(other, sgd(other))
        assert not torch.equal(next(other.parameters()), weight)
    assert copy.deepcopy(model).state_dict().keys() == model.state_dict().keys()
    assert manager.current_step() == step
    train(model, optimizer)


# In a process of its own: torch leaves a socket of each process group behind.
TORCHS_WRAPPERS = """
import sys, torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
import everstep as es
from tests.support.kit.loop import sgd
from tests.replica_groups.gradients.small_net import make_net, train

torch.distributed.init_process_group("gloo", init_method=f"file://{sys.argv[1]}", rank=0, world_size=1)
plain = make_net()
train(plain, sgd(plain))
with es.Manager() as manager:
    inner, sharded = make_net(), make_net()
    model = es.DistributedDataParallel(manager, DistributedDataParallel(inner), name="ddp")
    train(model, es.Optimizer(manager, sgd(inner), name="ddp's"))
    for part in (sharded[0], sharded[2], sharded):
        fully_shard(part, mesh=init_device_mesh("cpu", (1,)))
    model = es.DistributedDataParallel(manager, sharded, name="fsdp")
    train(model, es.Optimizer(manager, sgd(sharded), name="fsdp's"))
for expected, ddp, fsdp in zip(plain.parameters(), inner.parameters(), sharded.parameters(), strict=True):
    torch.testing.assert_close(ddp, expected)
    torch.testing.assert_close(fsdp.to_local(), expected.detach())
torch.distributed.destroy_process_group()
"""


@pytest.mark.soak
def test_torchs_ddp_and_fsdp_inside_learn_as_the_module_alone(
    spawn: Spawner, tmp_path: Path
) -> None:
    child = spawn(["-c", TORCHS_WRAPPERS, str(tmp_path / "store")])
    assert child.wait(60.0) == 0, child.output()


def test_a_wrapped_module_is_freed_with_its_manager() -> None:
    with es.Manager() as manager:
        net = make_net()
        train(*wrap(manager, net))
    is_alive = weakref.ref(net)
    del net, manager
    gc.collect()
    assert is_alive() is None


def test_a_backward_pass_that_raises_costs_its_own_batch_at_most(manager: es.Manager) -> None:
    net = make_net()
    _, optimizer = wrap(manager, net)

    def run_out_of_memory(_: torch.Tensor) -> None:
        raise MemoryError

    for is_bad in (False, True, False, True, True, False):
        optimizer.zero_grad()
        hidden = net[0](torch.randn(8, 4))
        if is_bad:
            hidden.register_hook(run_out_of_memory)
        try:
            net[2](hidden).sum().backward()
        except MemoryError:
            continue
        assert optimizer.step()
    assert manager.current_step() == 3


def test_gradients_keep_their_identity(manager: es.Manager) -> None:
    """Scripts and fused optimizers hold on to them."""
    net = make_net()
    model, optimizer = wrap(manager, net)
    train(model, optimizer, steps=1)
    before = [parameter.grad for parameter in net.parameters()]
    for _ in range(2):
        optimizer.zero_grad(set_to_none=False)
        model(torch.ones(3, 4)).sum().backward()
        assert optimizer.step()
    assert all(
        parameter.grad is gradient
        for parameter, gradient in zip(net.parameters(), before, strict=True)
    )


def test_a_module_that_is_cast_after_it_was_wrapped_continues(manager: es.Manager) -> None:
    net = make_net()
    model, optimizer = wrap(manager, net)
    train(model, optimizer)
    net.double()
    optimizer.zero_grad()
    model(torch.ones(3, 4, dtype=torch.float64)).sum().backward()
    assert optimizer.step()
    assert net[0].weight.grad is not None
    assert net[0].weight.grad.dtype == torch.float64


class MaybeCheckpointed(torch.nn.Module):
    """One layer three times over."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)
        self.has_checkpoints = False

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x.requires_grad_()
        for _ in range(3):
            x = (
                checkpoint(self.layer, x, use_reentrant=True)
                if self.has_checkpoints
                else self.layer(x)
            )
        return x


def test_gradients_that_begin_to_come_in_parts_cost_one_step_and_never_a_wrong_one(
    manager: es.Manager,
) -> None:
    net, plain = MaybeCheckpointed(), MaybeCheckpointed()
    plain.load_state_dict(net.state_dict())
    model, optimizer = wrap(manager, net)
    reference = sgd(plain)
    committed = []
    for step in range(6):
        net.has_checkpoints = step >= 3
        x = torch.randn(8, 4)
        result = make_step(model, optimizer, x)
        committed.append(result.committed)
        if result:
            reference.zero_grad()
            plain(x.detach()).square().mean().backward()
            reference.step()
        else:
            assert "arrived in parts" in result.why
    assert committed == [True, True, True, False, True, True]
    torch.testing.assert_close(net.layer.weight, plain.layer.weight)


def test_options_of_torchs_ddp_are_accepted_where_they_change_nothing(manager: es.Manager) -> None:
    net = make_net()
    with pytest.raises(es.ConfigError, match="does not support buckets: omit it"):
        es.DistributedDataParallel(manager, net, buckets=2)
    with pytest.raises(es.ConfigError, match="does not support this process_group: omit it"):
        es.DistributedDataParallel(manager, net, process_group=object())
    model = es.DistributedDataParallel(
        manager, net, device_ids=None, find_unused_parameters=True, broadcast_buffers=False
    )
    train(model, es.Optimizer(manager, sgd(net)))


def test_the_wrapper_has_a_device_that_a_script_may_set(manager: es.Manager) -> None:
    model = es.DistributedDataParallel(manager, make_net())
    assert model.device == torch.device("cpu")
    model.device = "mine"
    assert model.device == "mine"
