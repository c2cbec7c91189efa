"""However a script ends, a failure there does no harm. The test checks only the files."""

import dataclasses
import json
import random
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.replica_groups.faults_by_line import nodes

SCRIPT = Path(__file__).with_name("ending_script.py")
LOOPS = ("steps", "sampler")
TRAINERS = ("lightning", "transformers")
LAST = 6
DEADLINE_S = 250.0


@dataclasses.dataclass(frozen=True)
class Ending:
    loop: str
    # The `fault` is a "kill" or an "error". It strikes once: the main rank in its "export" or in its
    # "last save" within the loop, or an "other rank" after the export, or a "neighbour" of the main
    # rank's group during the export.
    place: str
    fault: str = "error"
    # Each group has a node of its own.
    groups: int = 2
    ranks: int = 1
    stops_early: bool = False
    keeps_best: bool = False
    saves_in_loop: bool = False
    has_checkpointer: bool = False
    leaves_with_script: bool = False
    exports_within_block: bool = False

    @classmethod
    def of(cls, seed, loops):
        choose = random.Random(seed).choice
        loop = loops[seed % len(loops)]
        place = ("export", "last save", "other rank")[seed // len(loops) % 3]
        groups, ranks = (2, 1) if loop in TRAINERS else choose(((2, 1), (2, 2), (1, 2), (3, 1)))
        return cls(
            loop=loop,
            place=place,
            fault=choose(("kill", "error")),
            # A lone group that is lost in its loop resumes as after any failure.
            groups=max(groups, 2 * (place == "last save")),
            ranks=ranks,
            stops_early=choose((False, True)),
            keeps_best=choose((False, False, True)),
            saves_in_loop=place == "last save" or choose((False, True)),
            has_checkpointer=choose((False, True)),
            leaves_with_script=choose((False, True)),
            exports_within_block=choose((False, True)),
        )

    def run(self, folder):
        """Return the nodes' exit codes."""
        options = [f"--nproc-per-node={self.ranks}"]
        if self.groups == 1:
            # A lone node would make a group of each process.
            options += ["--replica-groups=1", "--num-replica-groups=1", "--max-restarts=auto"]
        arguments = [*options, SCRIPT, json.dumps(dataclasses.asdict(self))]
        with nodes.started(folder, self.groups, arguments) as job:
            return nodes.exit_codes(job, DEADLINE_S)


def weights_in(path):
    return list(map(int, path.read_text().split())) if path.exists() else []


def final_weights_in(folder):
    for path in folder.glob("everstep-final-*[0-9]"):
        dcp_to_torch_save(path, folder / "final.pt")
        saved = torch.load(folder / "final.pt")
        (weight,) = (saved.get("model") or saved["model.0"]).values()
        yield round(weight.item())


def check_ending(ending, folder):
    codes = ending.run(folder)
    log = (folder / "log").read_text()
    story = f"{ending}\nexit codes {codes}\n{log}"
    steps, saves, exports = (weights_in(folder / name) for name in ("steps", "saves", "exports"))
    assert (folder / "struck").exists(), story
    assert None not in codes, story

    # No step is made after the end.
    assert max(steps) == LAST, story
    assert steps.count(1) == ending.groups * ending.ranks, story
    assert steps.count(LAST) <= ending.groups * ending.ranks, story
    # No whole file is replaced by a worse one. Only a trainer's variables may start over, with a
    # warning.
    has_warned = ending.loop in TRAINERS and log.count("had their initial values") == 1
    assert saves == sorted(saves), story
    assert exports == sorted(exports) or has_warned, story
    # Code 0 means that the work was done. Otherwise the weights are on the disk.
    if 0 in codes:
        assert exports[-1:] == [LAST] or (exports and ending.keeps_best and has_warned), story
        # A trainer's next group takes the main role over before the loop ends. It makes the
        # trainer's own save, but cannot repeat a callback (docs/reference/trainers.md).
        is_taken_over = ending.loop in TRAINERS and ending.place == "last save"
        assert is_taken_over or saves[-1:] == [LAST] * ending.saves_in_loop, story
    elif ending.place not in ("other rank", "neighbour"):
        assert list(final_weights_in(folder)) == [LAST], story

    if ending.place == "export" and not (ending.loop in TRAINERS and ending.stops_early):
        assert set(codes) == {0}, story
        assert list(final_weights_in(folder)) == [LAST], story
    if ending.place in ("other rank", "neighbour"):
        assert exports == [LAST], story
        assert sorted(codes) == [0] * (ending.groups - 1) + [1], story
        # A lone group needs all its ranks for its last checkpoint.
        lacks_checkpoint = ending.groups == 1 and "the job's last checkpoint, of step" in log
        assert lacks_checkpoint or not list(folder.glob("everstep-final-*")), story


@pytest.mark.parametrize(
    "ending",
    [
        Ending(
            "sampler", "export", "kill", stops_early=True, keeps_best=True, has_checkpointer=True
        ),
        Ending("steps", "last save", "kill", saves_in_loop=True),
        Ending("sampler", "other rank", keeps_best=True, leaves_with_script=True),
    ],
    ids=lambda ending: ending.place,
)
def test_a_failure_at_the_end_does_no_harm(ending, tmp_path):
    check_ending(ending, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(120))
def test_that_holds_for_any_ending(seed, tmp_path):
    check_ending(Ending.of(seed, LOOPS), tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["kill", "error"])
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("exports_within_block", [False, True])
def test_the_main_rank_finishes_although_its_neighbour_fails(
    loop, fault, exports_within_block, tmp_path
):
    ending = Ending(loop, "neighbour", fault, 1, 2, exports_within_block=exports_within_block)
    check_ending(
        dataclasses.replace(ending, has_checkpointer=loop != "steps" and exports_within_block),
        tmp_path,
    )


@pytest.mark.extra
@pytest.mark.parametrize("seed", range(18))
def test_that_holds_for_the_trainers(seed, tmp_path):
    pytest.importorskip(TRAINERS[seed % 2])
    check_ending(Ending.of(seed, TRAINERS), tmp_path)
