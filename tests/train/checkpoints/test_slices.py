"""Among ranks that hold copies, each copies and writes a slice of the state."""

import collections
import copy
import os
import threading

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

import everstep as es
from everstep.recovery.checksums import row_sums
from tests.kit.groups import Processes, run_groups
from tests.kit.loop import make_step
from tests.support.waiting import wait_until


def train(manager, group, folder, event="", device="cpu", turns=None):
    """Save step 2, or resume from it. Return the state of that step.

    With `turns`, a rank comes to the save only when all ranks with a lower turn have made their copies.
    """
    rank = int(os.environ.get("RANK", "0"))
    net = torch.nn.Sequential(*(torch.nn.Linear(200, 200) for _ in range(4))).to(device)
    model = es.DistributedDataParallel(manager, net, ranks="copies")
    adam = torch.optim.AdamW(net.parameters())
    optimizer = es.Optimizer(manager, adam)
    own = {"seen": torch.zeros(3), "recent": collections.deque(torch.ones(4, 2))}
    manager.register_state_dict_fn("own", own.update, lambda: own)
    es.Checkpointer(manager, folder, every_steps=100 if event == "rescue" else 2)
    while manager.current_step() < 2:
        make_step(model, optimizer, torch.randn(2, 200).to(device))
        own["seen"] += min(rank, 1)
        # An optimizer may keep something else on each rank, although the weights are copies.
        adam.state[net[0].bias]["residual"] = torch.full((200,), float(rank), device=device)
    if event == "nan":
        for layer in net:
            layer.weight.data[0, 0] = torch.nan
    if turns:
        wait_for_turn(folder, turns, rank)
    manager.start_step()
    if event == "rescue":
        manager.drain()

    def is_saved():
        # A rescue holds the script at a forward pass.
        if event == "rescue":
            model(torch.ones(2, 200))
        return (folder / "step-2/.metadata").exists()

    wait_until(is_saved, 60)
    moments = [{key: it.cpu() for key, it in adam.state[p].items()} for p in net.parameters()]
    weights = {name: weight.cpu() for name, weight in net.state_dict().items()}
    return copy.deepcopy({"model": weights, "moments": moments, "own": own})


def wait_for_turn(folder, turns, rank):
    earlier = sum(turn < turns[rank] for turn in turns)
    wait_until(lambda: len(list(folder.glob("copied-*"))) >= earlier, 20)

    def is_writing():
        return any(it.name.startswith("everstep-checkpoint") for it in threading.enumerate())

    def tell():
        wait_until(is_writing, 20)
        (folder / f"copied-{rank}").touch()

    # The script cannot tell this, since after the copy `start_step` waits for rank 0.
    if turns[rank] < max(turns):
        threading.Thread(target=tell, daemon=True).start()


def assert_equal(state, other):
    torch.testing.assert_close(state, other, rtol=0, atol=0)


def states_by_rank(folder):
    """Return the size of each rank's data file, in multiples of the state."""
    files = sorted(folder.glob("step-2/*.distcp"))
    return [file.stat().st_size / (3 * 4 * 201 * 200 * 4) for file in files]


@pytest.fixture(scope="module")
def saved_by_two(tmp_path_factory):
    folder = tmp_path_factory.mktemp("slices")
    return folder, run_groups(1, train, folder, on=Processes(ranks=2))


def test_each_of_two_ranks_writes_half_of_the_state(saved_by_two):
    folder, _ = saved_by_two
    assert states_by_rank(folder) == pytest.approx([0.5, 0.5], abs=0.05)


def test_any_number_of_ranks_resumes_and_each_keeps_what_was_its_own(saved_by_two):
    folder, (first, second) = saved_by_two
    assert_equal(run_groups(1, train, folder, on=Processes(ranks=3)), [first, second, first])
    assert_equal(run_groups(1, train, folder), [first])


def test_torch_reads_the_slices_as_one_state(saved_by_two, tmp_path):
    folder, (first, _) = saved_by_two
    dcp_to_torch_save(folder / "step-2", tmp_path / "whole.pt")
    whole = torch.load(tmp_path / "whole.pt", weights_only=False)
    assert_equal([whole["model"], whole["own"]], [first["model"], first["own"]])


def test_nan_is_found_in_the_slice_of_any_rank(tmp_path):
    run_groups(1, train, tmp_path, "nan", on=Processes(ranks=2))
    (proof,) = tmp_path.glob("step-2/everstep-*.json")
    assert all(f"model.{layer}.weight" in proof.read_text() for layer in range(4))


def test_a_rescue_is_sliced(tmp_path):
    on = Processes(ranks=2, has_process_group=True)
    states = run_groups(1, train, tmp_path, "rescue", on=on)
    assert states_by_rank(tmp_path) == pytest.approx([0.5, 0.5], abs=0.06)
    assert_equal(run_groups(1, train, tmp_path, on=on), states)


@pytest.mark.parametrize(
    ("turns", "sizes"),
    [
        ([1, 0, 0], [0, 0.5, 0.5]),
        pytest.param([0, 1, 1], [1, 0, 0], marks=pytest.mark.soak),
        pytest.param([2, 1, 0], [0, 0, 1], marks=pytest.mark.soak),
    ],
    ids=["rank 0 last", "rank 0 first", "one by one"],
)
def test_ranks_go_on_without_a_late_one_which_relies_on_their_copies(tmp_path, turns, sizes):
    on = Processes(ranks=3)
    states = run_groups(1, train, tmp_path, "", "cpu", turns, on=on)
    assert states_by_rank(tmp_path) == pytest.approx(sizes, abs=0.06)
    assert_equal(run_groups(1, train, tmp_path, on=on), states)


def test_the_sums_for_a_gpu_show_swapped_rows_two_signs_and_a_last_byte():
    eye = torch.eye(1024)
    signs = eye.clone()
    signs[0, [1, 3]] *= -1
    tail = torch.tensor([0, 0, 0, 0, 0, 1], dtype=torch.uint8)
    tensors = [eye, eye.flip(0), signs, tail[1:], tail[:5]]
    assert len({tuple(torch.cat(row_sums(it)).tolist()) for it in tensors}) == len(tensors)
