"""Among ranks that hold copies, each copies and writes a slice of the state."""

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from everstep.state.checksums import row_sums
from tests.replica_groups.checkpoints.slices import assert_equal, states_by_rank, train
from tests.support.kit.groups import Processes, run_groups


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


@pytest.mark.soak(release=True)
def test_an_emergency_save_is_sliced(tmp_path):
    on = Processes(ranks=2, has_process_group=True)
    states = run_groups(1, train, tmp_path, "emergency_save", on=on)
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
def test_ranks_continue_without_a_late_one_which_relies_on_their_copies(tmp_path, turns, sizes):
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
