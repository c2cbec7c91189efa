"""Any two groups that train on the same batches are named in the log."""

import pytest
import torch

import everstep as es
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, wrap


def warnings_in(caplog):
    return [text for text in caplog.messages if "same batches" in text]


@pytest.mark.parametrize("has_dropout", [False, True])
def test_two_of_four_groups_with_one_seed_are_named_once(has_dropout, caplog):
    def script(manager, group):
        random = torch.Generator().manual_seed((0, 1, 2, 1)[group])
        net = torch.nn.Sequential(torch.nn.Dropout(0.5 * has_dropout), torch.nn.Linear(4, 1))
        model, optimizer = wrap(manager, net)
        for _ in manager.steps(15):
            make_step(model, optimizer, torch.randn(8, 4, generator=random))

    run_groups(4, script)
    (warning,) = warnings_in(caplog)
    assert "the replica groups 1, 3 train" in warning


@pytest.mark.parametrize("seeds", [(0, 1, 1), (0, 1, 2)])
def test_with_a_constant_input_the_gradients_decide_also_beside_a_sampler(seeds, caplog):
    def script(manager, group):
        random = torch.Generator().manual_seed(seeds[group])
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        sampler = es.DistributedSampler(manager, range(30), batch_size=1)
        for _ in sampler.batches(torch.utils.data.DataLoader(range(30), batch_sampler=sampler)):
            optimizer.zero_grad()
            (model(torch.eye(4)) - torch.randn(4, 1, generator=random)).square().mean().backward()
            optimizer.step()

    run_groups(3, script)
    assert len(warnings_in(caplog)) == (seeds == (0, 1, 1))


def test_a_compiled_wrapper_shows_its_inputs_and_its_module_stays_one_graph(caplog):
    graphs = []

    def script(manager, group):
        random = torch.Generator().manual_seed(0)
        model, optimizer = wrap(manager, torch.nn.Sequential(torch.nn.Linear(4, 1), Doubles()))
        if group == 0:
            model = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph)
        for _ in manager.steps(8):
            optimizer.zero_grad()
            # The gradients differ a little, as those of a GPU's kernels do.
            (model(torch.randn(8, 4, generator=random)).sum() * (1 + group / 1e3)).backward()
            optimizer.step()

    run_groups(2, script)
    assert (len(warnings_in(caplog)), len(graphs)) == (1, 1)


class Doubles(torch.nn.Module):
    def forward(self, inputs):
        return 2 * inputs


def test_an_input_that_is_a_view_is_not_copied_whole(caplog):
    class Masked(torch.nn.Linear):
        def forward(self, inputs, mask):
            return super().forward(inputs) * mask[0, 0]

    def script(manager, group):
        model, optimizer = wrap(manager, Masked(4, 1))
        # No machine has the memory for a copy of this.
        mask = torch.ones(2, 1).expand(2, 1 << 55)
        for step in manager.steps(8):
            optimizer.zero_grad()
            model(torch.full((4,), float(step)), mask).sum().backward()
            optimizer.step()

    run_groups(2, script)
    assert len(warnings_in(caplog)) == 1


def test_groups_without_a_shard_are_not_named_for_batches_that_do_not_count(caplog):
    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        for number in es.ShardedLoader(manager, [10], range):
            make_step(model, optimizer, torch.full((4,), number / 10))
        return manager.current_step()

    assert run_groups(3, script) == [10] * 3
    assert not warnings_in(caplog)
