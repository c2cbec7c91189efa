"""A group of several ranks saves and resumes without torch.distributed. Its ranks are threads."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from torch.distributed import TCPStore
from torch.distributed.checkpoint import FileSystemReader

import everstep as es
from tests.replica_groups.checkpoints.training import flip_in, saved, wait_for_saves


@pytest.fixture(autouse=True)
def _store_of_the_agent(monkeypatch):
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", str(store.port))
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    yield
    del store


def train(folders, steps):
    """Run a rank for each folder. Return at which step each began, and with which state."""

    def rank_script(rank):
        state = {"weight": torch.zeros(1000), "own": torch.tensor(100 * rank), "drawn": rank}
        with es.Manager(group_rank=rank, group_size=len(folders)) as manager:
            manager.register_state_dict_fn("state", state.update, lambda: state)
            es.Checkpointer(manager, folders[rank], every_steps=2, retry_s=0)
            manager.start_step()
            began = manager.current_step(), *(int(torch.as_tensor(v).max()) for v in state.values())
            while manager.current_step() < steps:
                manager.start_step()
                wait_for_saves()
                assert manager.should_commit()
                state.update({name: value + 1 for name, value in state.items()})
        return began

    with ThreadPoolExecutor(len(folders)) as threads:
        return list(threads.map(rank_script, range(len(folders))))


def test_each_rank_gets_its_own_state_back_and_what_all_share_is_written_once(tmp_path):
    train([tmp_path] * 3, steps=3)
    assert not list(tmp_path.glob(".probe*"))
    names = FileSystemReader(tmp_path / "step-3").read_metadata().state_dict_metadata
    assert [name for name in names if name.startswith("rank")] == [
        "rank1.state.own",
        "rank2.state.own",
    ]
    assert train([tmp_path] * 3, steps=3) == [(3, 3, 3, 3), (3, 3, 103, 4), (3, 3, 203, 5)]


def test_a_group_continues_with_fewer_ranks_and_with_more(tmp_path):
    train([tmp_path] * 2, steps=1)
    assert train([tmp_path] * 3, steps=1) == [(1, 1, 1, 1), (1, 1, 101, 2), (1, 1, 1, 1)]
    assert train([tmp_path], steps=1) == [(1, 1, 1, 1)]


def test_damage_that_one_rank_finds_takes_all_ranks_to_the_checkpoint_before(tmp_path, caplog):
    train([tmp_path] * 2, steps=4)
    flip_in(tmp_path / "step-4", "rank1.state.own")
    assert train([tmp_path] * 2, steps=3) == [(2, 2, 2, 2), (2, 2, 102, 3)]
    assert f"{tmp_path}/step-4 is damaged: rank1.state.own in __1_0.distcp" in caplog.text
    assert saved(tmp_path) == [2, 3, 4]


def test_ranks_that_name_different_folders_are_told_and_save_into_that_of_rank_0(tmp_path, caplog):
    train([tmp_path / "12-00-00", tmp_path / "12-00-01"], steps=1)
    assert "the ranks of this group specify different directories" in caplog.text
    assert train([tmp_path / "12-00-00"] * 2, steps=1)[1] == (1, 1, 101, 2)


def test_a_rank_that_cannot_write_fails_the_checkpoint_at_once(tmp_path, caplog, faulty):
    def fail(call, path):
        if call == "write" and path.endswith("step-2/__1_0.distcp"):
            raise OSError(5, "Input/output error")

    faulty.before = fail
    train([faulty.url(tmp_path)] * 2, steps=4)
    assert "the checkpoint of step 2 was not written (rank 1: " in caplog.text
    assert saved(tmp_path) == [4]


def test_all_ranks_follow_into_the_subfolder_when_the_folder_is_taken_over(tmp_path, faulty):
    def take_over(call, path):
        if call == "write" and path.endswith("step-2/__1_0.distcp"):
            (tmp_path / ".owner-2-abc-0").touch()

    faulty.before = take_over
    train([faulty.url(tmp_path)] * 2, steps=4)
    (subfolder,) = tmp_path.glob("job-*")
    assert (saved(tmp_path), saved(subfolder)) == ([], [2, 4])
    assert train([Path(subfolder)] * 2, steps=4)[1] == (4, 4, 104, 5)


def test_a_rank_that_may_not_write_is_refused_at_the_start(tmp_path, faulty):
    def forbid(call, path):
        if call == "open":
            raise PermissionError("this node has mounted the folder read-only")

    def start(rank, folder):
        with es.Manager(group_rank=rank, group_size=2) as manager:
            es.Checkpointer(manager, folder, retry_s=0)

    faulty.before = forbid
    with ThreadPoolExecutor(2) as threads:
        threads.submit(start, 0, tmp_path)
        with pytest.raises(es.ConfigError, match="mounted the folder read-only"):
            threads.submit(start, 1, faulty.url(tmp_path)).result()
