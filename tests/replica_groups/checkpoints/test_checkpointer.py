"""Checkpoints on disk: what is in them, when they are written, and what a job does that finds some."""

import itertools
import json
import logging
import os
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

import everstep as es
from tests.replica_groups.checkpoints.training import Training, make_net, same, saved
from tests.support.kit.agents import start_agent
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.processes import Spawner


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_job_in_two_parts_ends_with_the_bits_of_one_in_a_single_part(
    tmp_path: Path, is_remote: bool
) -> None:
    base = f"memory://{tmp_path.name}" if is_remote else str(tmp_path)
    torch.manual_seed(0)
    whole = Training(f"{base}/one").run(10)
    torch.manual_seed(0)
    Training(f"{base}/two", every_steps=3).run(5)
    torch.manual_seed(1)
    assert same(whole, Training(f"{base}/two").run(10))


def test_a_checkpoint_holds_exactly_the_step_that_it_is_named_after(tmp_path: Path) -> None:
    """Training continues while it is written."""
    training = Training(tmp_path, every_steps=2, keep=100)
    training.run(20)
    weights = dict(training.seen)
    for step in saved(tmp_path):
        dcp_to_torch_save(tmp_path / f"step-{step}", tmp_path / "all.pt")
        model = torch.load(tmp_path / "all.pt", weights_only=False)["model"]
        assert torch.equal(model["0.weight"], weights[step])
    assert saved(tmp_path)[-1] == 20


def test_the_newest_are_kept_over_all_starts_of_a_job(tmp_path: Path) -> None:
    for steps in (1, 2, 3, 4):
        Training(tmp_path, keep=2).run(steps)
    assert saved(tmp_path) == [3, 4]


def test_a_later_checkpoint_that_appears_in_the_folder_is_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    Training(tmp_path / "other").run(9)
    folder, net = tmp_path / "one", make_net()

    def other_job_saves(*_: object) -> None:
        shutil.copytree(tmp_path / "other" / "step-9", folder / "step-9", dirs_exist_ok=True)

    net.register_forward_hook(other_job_saves)
    Training(folder).run(4, net)
    assert (
        f"another job saves to the same directory: there is {folder}/step-9, and this job is at step 4"
        in caplog.text
    )


def test_one_that_cannot_be_written_is_an_error_in_the_log_and_training_continues(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = tmp_path / "checkpoints"
    folder.mkdir()
    for step in range(1, 5):
        (folder / f"step-{step}").write_text("a file where a folder is to be")
    training = Training(folder, every_steps=1, retry_s=0)
    with caplog.at_level(logging.ERROR):
        training.run(4)
    assert [step for step, _ in training.seen] == [1, 2, 3, 4]
    assert "the checkpoint of step 4 was not written" in caplog.text
    assert saved(folder) == [1, 2, 3, 4], "these files are not Everstep's to delete"


@pytest.mark.parametrize("folder", ["checkpoints", "~/checkpoints"])
def test_a_relative_folder_is_the_same_at_the_next_start_wherever_the_script_goes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    net = make_net()
    net.register_forward_hook(lambda *_: os.chdir("/"))
    Training(folder).run(2, net)
    monkeypatch.chdir(tmp_path)
    again = Training(folder)
    again.run(3)
    assert [step for step, _ in again.seen] == [3]


def test_groups_that_leave_one_after_the_other_write_a_last_checkpoint(tmp_path: Path) -> None:
    """The second makes no step alone, and was not the first of those who made the last one."""
    managers: dict[int, es.Manager] = {}

    def run(manager: es.Manager, group: int) -> int:
        managers[group] = manager
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        es.Checkpointer(manager, tmp_path, every_steps=1000)
        try:
            while True:
                if make_step(model, optimizer, torch.randn(6, 4)).step == 3 and group == 0:
                    manager.drain()
        except es.GroupDrained:
            managers[1].drain()
            return manager.current_step()

    last = max(run_groups(2, run, min_replicas=2))
    assert saved(tmp_path) == [last]


def test_a_script_that_fails_leaves_no_last_checkpoint(tmp_path: Path) -> None:
    """Its weights may be half updated."""

    def fail(*_: object) -> None:
        raise ZeroDivisionError

    net = make_net()
    next(net.parameters()).register_hook(fail)  # type: ignore[no-untyped-call]
    with pytest.raises(ZeroDivisionError):
        Training(tmp_path).run(2, net)
    assert saved(tmp_path) == []


@pytest.mark.parametrize(
    ("folder", "why"),
    [("/dev/null/here", "cannot be written"), ("nowhere://here", "Protocol not known")],
)
def test_a_folder_that_nothing_can_be_written_to_is_an_error_at_the_start(
    folder: str, why: str
) -> None:
    with pytest.raises(es.ConfigError, match=why), es.Manager() as manager:
        es.Checkpointer(manager, folder, retry_s=0)


def test_a_checkpoint_of_another_model_is_named_with_what_differs(tmp_path: Path) -> None:
    Training(tmp_path).run(1)
    with pytest.raises(es.ConfigError, match=r"step-1 was saved by another script, .*1\.weight"):
        Training(tmp_path).run(2, torch.nn.Sequential(torch.nn.Linear(4, 9)))


TREES: Sequence[dict[str, Any]] = (
    {
        "a": {1: {2: torch.ones(2)}},
        "b": {"empty": {}, "list": [], "tuple": (1, (2.5, None)), "bytes": b"\0"},
    },
    {
        "a": {
            "column": torch.arange(6.0).view(2, 3)[:, 1],
            "scalar": torch.tensor(3),
            "none": torch.empty(0, 2),
        }
    },
    {"in a tuple": (torch.ones(2), [torch.zeros(1), 3]), "a.b": torch.ones(1), "a": {"b": 2}},
    {1: torch.ones(1), "1": torch.zeros(1), "nested": [[{"k": 1}], []]},
    {
        str(dtype): torch.tensor([0.5, 3.0]).to(dtype)
        for dtype in (torch.bfloat16, torch.float8_e4m3fn, torch.bool, torch.complex64)
    },
)


@pytest.mark.parametrize("tree", TREES)
def test_every_kind_of_value_comes_back_as_it_was(tmp_path: Path, tree: dict[str, Any]) -> None:
    loaded: list[object] = []
    for state in (tree, {}):
        with es.Manager() as manager:
            manager.register_state_dict_fn("own", loaded.append, lambda state=state: state)
            es.Checkpointer(manager, tmp_path)
            manager.should_commit()
    assert repr(loaded) == repr([tree])
    dcp_to_torch_save(tmp_path / "step-1", tmp_path / "all.pt")


def train_sharded(spawn: Spawner, folder: Path, steps: int, ranks: int = 2) -> list[dict[str, Any]]:
    """What each rank has in the end."""
    group = f"--standalone --no-standby --replica-groups 1 --nproc-per-node {ranks}".split()
    script = [str(Path(__file__).parent / "sharded.py"), str(folder), str(steps)]
    run = start_agent(spawn, folder.parent, *group, *script, as_typed=True)
    assert run.wait(100.0) == 0, run.output()
    lines = re.findall(r'\{"rank".*', run.stdout_path.read_text())
    assert len(lines) == ranks
    return sorted(map(json.loads, lines), key=lambda end: end["rank"])


@pytest.mark.soak
def test_the_ranks_of_a_group_save_their_shards_and_resume_with_the_same_bits(
    spawn: Spawner, tmp_path: Path
) -> None:
    whole = train_sharded(spawn, tmp_path / "one", 10)
    train_sharded(spawn, tmp_path / "two", 5)
    assert train_sharded(spawn, tmp_path / "two", 10) == whole


@pytest.mark.soak
def test_a_group_of_more_ranks_or_fewer_continues_with_the_same_state(
    spawn: Spawner, tmp_path: Path
) -> None:
    def whole(ends: list[dict[str, Any]]) -> list[Any]:
        return [
            list(itertools.chain(*shards))
            for shards in zip(*(end["shards"] for end in ends), strict=True)
        ]

    saved = train_sharded(spawn, tmp_path / "run", 4)
    three = train_sharded(spawn, tmp_path / "run", 4, ranks=3)
    assert whole(three) == whole(saved)
    assert [end["own"] for end in three] == [end["own"] for end in (*saved, saved[0])]
    saved = train_sharded(spawn, tmp_path / "run", 5, ranks=3)
    assert whole(train_sharded(spawn, tmp_path / "run", 5, ranks=1)) == whole(saved)
