"""Frozen weights that a group already has are not sent and not loaded, be they quantized or not."""

import logging
import re

import pytest
import torch

import everstep as es
from everstep.errors import ConfigError
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap
from tests.support.kit.rejoins import said, with_a_rejoin

WIDTH = 64
JOINS = ["run_along", pytest.param("wait", marks=pytest.mark.soak)]


class Packed(torch.nn.Module):
    """Saves its scales under keys that it cannot load. One is a tensor that it makes each time."""

    def __init__(self, seed, offset=0.0):
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        codes = torch.randint(0, 16, (WIDTH, WIDTH), dtype=torch.uint8, generator=generator)
        self.weight = torch.nn.Parameter(codes, requires_grad=False)
        self.scale = torch.rand(WIDTH, 1, generator=generator) / 100
        self.offset = offset

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[prefix + "weight.scale"] = self.scale
        destination[prefix + "weight.offset"] = torch.tensor(self.offset)

    def forward(self, x):
        return x @ (self.weight * self.scale + self.offset)


class PackedWithLoader(Packed):
    def _load_from_state_dict(self, state, prefix, *args):
        self.scale = state.pop(prefix + "weight.scale").clone()
        self.offset = float(state.pop(prefix + "weight.offset"))
        super()._load_from_state_dict(state, prefix, *args)


def train(run, make_net):
    net = make_net(run)
    model, optimizer = wrap(run.manager, net, torch.optim.AdamW(net.parameters()))
    while run.manager.current_step() < run.end:
        run.note(make_step(model, optimizer, run.batch(4, WIDTH)))
    return net.state_dict()


def with_head(layer):
    return torch.nn.Sequential(layer, torch.nn.Linear(WIDTH, 1))


@pytest.mark.parametrize("join", JOINS)
@pytest.mark.parametrize(
    "make_layer",
    [
        lambda _: Packed(0),
        pytest.param(lambda run: Packed(run.group), marks=pytest.mark.soak),
        pytest.param(
            lambda run: PackedWithLoader(run.group, run.group / 8), marks=pytest.mark.soak
        ),
    ],
    ids=["equal", "other scales", "other scales and a loader"],
)
def test_a_layer_that_saves_its_scales_comes_through_a_rejoin(make_layer, join):
    lives = with_a_rejoin(train, lambda run: with_head(make_layer(run)), join=join)
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])


def test_a_group_whose_frozen_layer_differs_in_what_it_cannot_load_is_told_which():
    def script(manager, group):
        model, optimizer = wrap(manager, with_head(Packed(0, offset=group / 8)))
        for _ in manager.steps(2):
            make_step(model, optimizer, torch.ones(2, WIDTH))

    with pytest.raises(ConfigError, match=r"0\.weight\.offset differs .* a Packed, .* same base"):
        run_groups(2, script)


class Adapted(torch.nn.Module):
    """A small frozen weight, which would share its chunk with the adapter that follows it."""

    def __init__(self, seed):
        super().__init__()
        base = torch.randn(WIDTH, WIDTH, generator=torch.Generator().manual_seed(seed)) / WIDTH
        self.base = torch.nn.Parameter(base, requires_grad=False)
        self.adapter = torch.nn.Parameter(torch.ones(WIDTH))

    def forward(self, x):
        return x + x @ self.base * self.adapter


@pytest.mark.soak
@pytest.mark.parametrize("join", ["run_along", "wait"])
def test_a_rejoin_costs_the_same_however_many_small_frozen_weights_there_are(join, caplog):
    caplog.set_level(logging.DEBUG, "everstep")
    layers = 1000
    with_a_rejoin(train, lambda _: torch.nn.Sequential(*map(Adapted, range(layers))), join=join)
    sent = [int(re.search(r"sent=(\d+)", line)[1]) for line in said(caplog, "sent=", logging.DEBUG)]
    frozen_bytes = layers * WIDTH * WIDTH * 4
    # A chunk of up to 4 MiB may have both the last trained tensor and the first frozen ones.
    assert sent
    assert max(sent) < frozen_bytes / 3


def quantized_by_bitsandbytes(kind):
    bitsandbytes = pytest.importorskip("bitsandbytes")
    if kind == "8-bit":
        layer = bitsandbytes.nn.Linear8bitLt(WIDTH, WIDTH, has_fp16_weights=False)
    else:
        layer = bitsandbytes.nn.LinearNF4(WIDTH, WIDTH, compress_statistics=kind == "nested")
    generator = torch.Generator().manual_seed(0)
    for parameter in layer.parameters():
        parameter.data = torch.randn(parameter.shape, generator=generator) / WIDTH
    layer = layer.requires_grad_(requires_grad=False).to("cpu")
    # An input of another dtype, as under autocast, makes the layer cast its bias.
    layer.register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
    layer.register_forward_hook(lambda _, __, output: output.float())
    return torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), layer, torch.nn.Linear(WIDTH, 1))


@pytest.mark.extra
@pytest.mark.parametrize("join", ["run_along", "wait"])
@pytest.mark.parametrize("kind", ["4-bit", "nested", "8-bit"])
def test_the_layers_of_bitsandbytes_come_through_a_rejoin(kind, join):
    quantized_by_bitsandbytes(kind)
    lives = with_a_rejoin(train, lambda _: quantized_by_bitsandbytes(kind), join=join)
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])


@pytest.mark.extra
@pytest.mark.parametrize("kind", ["4-bit", "nested", "8-bit"])
def test_the_layers_of_bitsandbytes_resume_from_a_checkpoint(kind, tmp_path):
    def train_until(step, folder):
        torch.manual_seed(0)
        net = quantized_by_bitsandbytes(kind)
        manager = es.Manager()
        model, optimizer = wrap(manager, net)
        es.Checkpointer(manager, folder, every_steps=3)
        with manager:
            steps = [it for it in manager.steps(step) if make_step(model, optimizer, x)]
        return steps, net.state_dict()

    x = torch.ones(2, WIDTH)
    _, undisturbed = train_until(6, tmp_path / "undisturbed")
    train_until(3, tmp_path / "resumed")
    steps, resumed = train_until(6, tmp_path / "resumed")
    assert steps == [3, 4, 5]
    assert_same_weights([undisturbed, resumed])
