"""A loop of the script's own is told once of state that changes and is not registered."""

import contextlib
import copy
import logging
import re
import types
import weakref

import pytest
import torch

import everstep as es
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.kit.rejoins import DIES_AFTER, said, with_a_rejoin

X = torch.arange(8.0).view(2, 4) / 8
# A script with no other such state has this, to show that the search has reached its variables.
CONTROL = ['manager.register("control", control)']


def lines_to_write(caplog):
    warnings = said(caplog, "is not registered", logging.WARNING)
    return sorted(re.search(r"manager\.register\(.*?\)", it)[0] for it in warnings)


def follow(average, net):
    """Update the average in a way that torch does not count as a write."""
    for slow, fast in zip(average.parameters(), net.parameters(), strict=True):
        slow.data.lerp_(fast.data, 0.1)


def scaled_step(model, optimizer, scaler):
    optimizer.zero_grad()
    scaler.scale(model(X).square().mean()).backward()
    scaler.step(optimizer)
    scaler.update()


def step_plainly(module, optimizer):
    optimizer.zero_grad()
    module(X).sum().backward()
    optimizer.step()


class Centered(torch.nn.Module):
    """A loss that replaces its buffer, as DINO's does."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(7))

    def forward(self):
        self.center = self.center + 1


class Holder:
    """An object that is no module, and whose state is a copy of its module's and its scaler's."""

    def __init__(self, module):
        self.module = module
        self.scaler = torch.amp.GradScaler("cpu", init_scale=64.0)

    def state_dict(self):
        halves = [it.detach().half() for it in self.module.parameters()]
        return {"weights": halves, "scaler": self.scaler.state_dict()}

    def load_state_dict(self, state):
        self.scaler.load_state_dict(state["scaler"])


@pytest.fixture
def named_in(tmp_path, caplog):
    """Run a script in one group with a Checkpointer, and return the lines that it is told to write."""

    def run(script):
        with es.Manager() as manager:
            es.Checkpointer(manager, tmp_path)
            script(manager)
        return lines_to_write(caplog)

    return run


def test_each_kind_of_state_is_named_in_the_first_steps_and_by_one_group(caplog):
    def script(manager, _group):
        net = torch.nn.Linear(4, 1)
        ema = copy.deepcopy(net).requires_grad_(False)
        parts = types.SimpleNamespace(losses=[Centered()])
        probe = torch.nn.Linear(4, 2)
        manager.register("probe", probe)
        adam = torch.optim.Adam(probe.parameters())
        scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
        # This has no scaler within it, and only looks like the average.
        shadows = [torch.zeros_like(it) for it in net.parameters()]
        manager.register_state_dict_fn("shadows", lambda _: None, lambda: {"all": shadows})
        model, optimizer = wrap(manager, net, torch.optim.Adam(net.parameters()))
        for _ in range(4):
            scaled_step(model, optimizer, scaler)
            follow(ema, net)
            parts.losses[0]()
            step_plainly(probe, adam)

    run_groups(2, script)
    assert lines_to_write(caplog) == [
        'manager.register("adam", adam)',
        'manager.register("ema", ema)',
        'manager.register("parts_losses_0", parts.losses[0])',
        'manager.register("scaler", scaler)',
    ]
    assert said(caplog, "ema (Linear) changes")


def test_what_begins_to_change_after_a_warm_up_is_named_then_and_once(named_in):
    def script(manager):
        net = torch.nn.Linear(4, 1)
        ema = copy.deepcopy(net)
        probe = torch.nn.Linear(4, 2)
        manager.register("probe", probe)
        adam = torch.optim.Adam(probe.parameters())
        model, optimizer = wrap(manager, net)
        for step in range(70):
            make_step(model, optimizer, X)
            if step >= 10 and step % 5 == 0:
                follow(ema, net)
                step_plainly(probe, adam)

    assert named_in(script) == [
        'manager.register("adam", adam)',
        'manager.register("ema", ema)',
    ]


def test_the_smallest_module_around_the_state_is_named(named_in):
    def script(manager):
        net = torch.nn.Linear(4, 1)
        system = torch.nn.Module()
        system.student = net
        system.teacher = torch.nn.Sequential(copy.deepcopy(net), torch.nn.Linear(1, 1))
        model, optimizer = wrap(manager, net)
        for _ in range(4):
            make_step(model, optimizer, X)
            follow(system.teacher[0], net)

    assert named_in(script) == ['manager.register("system_teacher", system.teacher)']


def test_state_that_is_registered_in_any_way_is_not_named(named_in):
    def script(manager):
        control = Centered()
        net = torch.nn.Linear(4, 1)
        direct, by_function, late = (copy.deepcopy(net) for _ in range(3))
        around_registered = torch.nn.Sequential(direct, net)
        holder = Holder(torch.nn.Linear(4, 3))
        adam = torch.optim.Adam(holder.module.parameters())
        late_adam = torch.optim.Adam(holder.module.parameters())
        manager.register("direct", direct)
        manager.register("holder", holder)
        scaler = torch.amp.GradScaler("cpu", init_scale=32.0)
        manager.register("scaler", scaler)
        manager.register_state_dict_fn(
            "rest",
            lambda _: None,
            lambda: {"all": [it.state_dict() for it in (by_function, adam, late_adam)]},
        )
        inner = torch.optim.Adam(net.parameters())
        model, optimizer = wrap(manager, around_registered[1], inner)
        for step in range(17):
            control()
            scaled_step(model, optimizer, scaler if step % 2 else holder.scaler)
            follow(direct, net)
            follow(by_function, net)
            step_plainly(holder.module, adam)
            if step == 5:
                manager.register("late", late)
            if step >= 5:
                follow(late, net)
                step_plainly(holder.module, late_adam)

    assert named_in(script) == CONTROL


def test_a_function_that_is_registered_in_a_later_phase_may_hold_any_state(named_in):
    def script(manager):
        control = Centered()
        net = torch.nn.Linear(4, 1)
        ema = copy.deepcopy(net)
        model, optimizer = wrap(manager, net)
        for step in range(9):
            control()
            make_step(model, optimizer, X)
            if step == 5:
                manager.register_state_dict_fn("ema", ema.load_state_dict, lambda: ema.state_dict())
            if step >= 5:
                follow(ema, net)

    assert named_in(script) == CONTROL


def test_a_frozen_teacher_and_a_scaler_that_is_off_are_not_named(named_in):
    def script(manager):
        control = Centered()
        teacher = torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
        teacher.register_buffer("cache", torch.zeros(2), persistent=False)
        scaler = torch.amp.GradScaler("cpu", enabled=False)
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        for step in range(9):
            control()
            scaled_step(model, optimizer, scaler)
            teacher(X.to(teacher.cache.dtype))
            teacher.cache += 1
            teacher.load_state_dict(teacher.state_dict())
            if step == 5:
                teacher.double()

    assert named_in(script) == CONTROL


def test_diloco_has_registered_all_of_its_state(named_in):
    def script(manager):
        control = Centered()
        net = torch.nn.Linear(4, 1)
        adam = torch.optim.Adam(net.parameters())
        diloco = es.DiLoCo(manager, net, adam, sync_every=2)
        while manager.current_step() < 5:
            control()
            adam.zero_grad()
            net(X).square().mean().backward()
            diloco.step()

    assert named_in(script) == CONTROL


@pytest.mark.soak
def test_a_compiled_wrapper_is_registered_with_its_module(named_in):
    def script(manager):
        control = Centered()
        net = torch.nn.Linear(4, 1)
        ema = copy.deepcopy(net)
        manager.register("ema", ema)
        model, optimizer = wrap(manager, net)
        compiled = [torch.compile(it, backend="eager") for it in (model, ema)]
        for _ in range(5):
            control()
            make_step(compiled[0], optimizer, X)
            follow(compiled[1], net)

    assert named_in(script) == CONTROL


def script_with_average(manager, _group):
    """Return what the log of this rank names."""
    records = []
    handler = logging.Handler()
    handler.emit = records.append
    logging.getLogger("everstep").addHandler(handler)
    net = torch.nn.Linear(4, 1)
    ema = copy.deepcopy(net)
    model, optimizer = wrap(manager, net)
    for _ in range(5):
        make_step(model, optimizer, X)
        follow(ema, net)
    logging.getLogger("everstep").removeHandler(handler)
    return lines_to_write(types.SimpleNamespace(records=records))


def test_a_single_group_without_checkpoints_can_lose_nothing_and_is_not_warned():
    assert run_groups(1, script_with_average) == [[]]


@pytest.mark.soak
def test_one_rank_of_all_names_the_state():
    named = run_groups(2, script_with_average, on=Processes(ranks=2))
    assert sorted(named) == [[], [], [], ['manager.register("ema", ema)']]


def test_a_group_that_rejoins_and_becomes_the_main_one_does_not_name_it_again(caplog):
    def loop(run):
        net = torch.nn.Linear(4, 1)
        ema = copy.deepcopy(net)
        model, optimizer = wrap(run.manager, net)
        while run.manager.current_step() < run.end:
            result = make_step(model, optimizer, X)
            follow(ema, net)
            run.die_if_due(result)
            if result.step > DIES_AFTER + 1 and result.participants == 2 and run.group == 0:
                run.manager.drain()
            elif run.has_rejoined and run.manager.is_main:
                run.end_at(result.step + 8)
        return run.has_rejoined

    def drained_loop(run):
        with contextlib.suppress(es.GroupDrained):
            return loop(run)

    assert with_a_rejoin(drained_loop, join="wait")[1].seen
    assert lines_to_write(caplog) == ['manager.register("ema", ema)']


def test_the_search_keeps_nothing_alive(named_in):
    alive = []

    def script(manager):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        teacher = torch.nn.Linear(4, 1)
        references = [weakref.ref(teacher), weakref.ref(teacher.weight)]
        for step in range(5):
            make_step(model, optimizer, X)
            if step == 2:
                del teacher
                alive.extend(reference() for reference in references)

    assert named_in(script) == []
    assert alive == [None, None]


def test_the_search_leaves_a_scripts_own_locals_as_they_are(named_in):
    kept = []

    def script(manager):
        kept.append(locals())
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        for _ in range(3):
            make_step(model, optimizer, X)

    named_in(script)
    assert kept[0].keys() == {"manager", "kept"}


def test_an_object_that_raises_when_it_is_read_hides_no_other(named_in):
    def script(manager):
        class Broken(torch.nn.Module):
            def named_modules(self, *_, **__):
                raise NotImplementedError

        net = torch.nn.Linear(4, 1)
        modules = {"broken": Broken(), "ema": copy.deepcopy(net), "gone": weakref.proxy(Broken())}
        model, optimizer = wrap(manager, net)
        for _ in range(4):
            make_step(model, optimizer, X)
            follow(modules["ema"], net)

    assert named_in(script) == ["""manager.register("modules_ema", modules['ema'])"""]
