"""What Everstep replaces in torch is back in its place when the last Manager has ended."""

import contextlib
import inspect
import signal
import types

import pytest
import torch
import torch.distributed as dist
from torch.optim import lr_scheduler
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

import everstep as es
from everstep.torch_private.patches import replace
from tests.support.kit.loop import make_step, sgd, wrap

pytestmark = pytest.mark.cold

# This needs a process of its own, in which nothing of Everstep's has been imported yet.
COMPARES_TORCH = """
import sys
import torch
import torch.distributed as dist

def functions_of_torch():
    modules = [it for name, it in sys.modules.items() if name.partition(".")[0] == "torch"]
    classes = [it for each in modules for it in vars(each).values() if issubclass(type(it), type)]
    return {owner: functions_of(owner) for owner in (*modules, *classes)}

def functions_of(owner):
    return {name: it for name, it in vars(owner).items() if callable(it)}

def hooks():
    of_steps = sys.modules["torch.optim.optimizer"]._global_optimizer_pre_hooks
    return [*of_steps, *torch.nn.modules.module._global_forward_pre_hooks]

# torch patches itself when it makes its first optimizer.
net = torch.nn.Linear(2, 1)
sgd = torch.optim.SGD(net.parameters())
before = functions_of_torch()

import everstep as es

with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as lighthouse:
    with es.Manager(lighthouse=lighthouse.address, replica_group_id=0, replica_groups=1) as manager:
        model = es.DistributedDataParallel(manager, net)
        optimizer = es.Optimizer(manager, sgd)
        manager.process_group.make_default()
        model(torch.ones(2)).sum().backward()
        assert optimizer.step()

changed = [
    f"{owner.__name__}.{name}"
    for owner, functions in before.items()
    for name, function in functions_of(owner).items()
    if functions.get(name) is not function
]
print("changed:", changed, hooks(), dist.is_initialized())
"""


def test_every_function_of_torch_is_as_before_when_the_manager_has_ended(spawn):
    child = spawn(["-c", COMPARES_TORCH])
    assert child.expect_line("changed:") == "changed: [] [] False"
    assert child.wait() == 0


def test_the_data_loaders_handler_of_sigchld_is_put_back(tmp_path):
    list(DataLoader(range(1), num_workers=1))
    torchs = signal.getsignal(signal.SIGCHLD)
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(2, 1))
        es.Checkpointer(manager, tmp_path)
        make_step(model, optimizer, torch.ones(2))
        assert signal.getsignal(signal.SIGCHLD) is not torchs
    assert signal.getsignal(signal.SIGCHLD) is torchs


def test_a_process_group_outlasts_another_manager_and_a_second_start_of_its_own():
    manager = es.Manager()
    group = manager.process_group
    for _ in range(2):
        with manager:
            with es.Manager() as other:
                assert other.process_group is not group
            manager.start_step()
            assert dist.get_rank(group) == 0


def test_another_librarys_patch_on_top_of_ours_stays():
    owner = types.ModuleType("owner")
    owner.name = lambda: "torch"

    def make(original):
        return lambda: f"ours, {original()}"

    undo = replace(owner, "name", make)
    ours = owner.name
    owner.name = lambda: f"theirs, {ours()}"
    undo()
    assert owner.name() == "theirs, ours, torch"


def test_a_schedulers_signature_stays_for_the_libraries_that_read_it():
    before = inspect.signature(lr_scheduler.ReduceLROnPlateau)
    with es.Manager():
        assert inspect.signature(lr_scheduler.ReduceLROnPlateau) == before


class WithoutSuper(lr_scheduler.LRScheduler):
    """Sets itself up without its base class, as torch's ReduceLROnPlateau does."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.last_epoch = 0

    def step(self):
        self.last_epoch += 1


@pytest.mark.parametrize("kind", [lr_scheduler.ConstantLR, WithoutSuper])
@pytest.mark.parametrize("is_made_before_start", [True, False])
def test_a_registered_optimizers_scheduler_resumes_whether_or_not_a_manager_saw_it_made(
    kind, is_made_before_start, tmp_path
):
    def three_steps():
        manager = es.Manager()
        optimizer = sgd(torch.nn.Linear(2, 1))
        manager.register("optimizer", optimizer)
        scheduler = kind(optimizer) if is_made_before_start else None
        with manager:
            es.Checkpointer(manager, tmp_path)
            for _ in range(3):
                manager.start_step()
                scheduler = scheduler or kind(optimizer)
                assert manager.should_commit()
                optimizer.step()
                scheduler.step()
        return scheduler.last_epoch

    assert [three_steps(), three_steps()] == [3, 6]


def test_a_manager_may_end_while_torch_runs_the_hooks_of_another_ones_optimizer():
    with es.Manager(), contextlib.ExitStack() as stack:
        # This hook stands for the thread of the second Manager, which may run at any moment.
        hook = register_optimizer_step_pre_hook(lambda *_: stack.close())
        stack.enter_context(es.Manager())
        with hook:
            weight = torch.nn.Parameter(torch.ones(1))
            weight.grad = torch.ones(1)
            torch.optim.SGD([weight], lr=1.0).step()
    assert weight.item() == 0.0
