"""Takes a loop through a kill and a rejoin, in processes, with the README's names.

Group 1 is killed. Group 0 makes a few steps alone, and waits until group 1 wants to join again.
Both end when they have made enough steps together, so nothing depends on speed.
"""

import dataclasses
from pathlib import Path

import torch

import everstep as es
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.replica_groups.loops.habits import LOOPS
from tests.replica_groups.loops.strategy import EverstepStrategy
from tests.support.kit.groups import DEADLINE_S, Crash, Processes, run_groups
from tests.support.waiting import wait_until

STEPS_ALONE = 3
STEPS_TOGETHER = 8
STEPS_MAX = 2000


def wait_for_joiner(manager, unless=lambda: False):
    """Return when a second group is in the job's quorum, or is proposed for it."""
    settings = manager._engine.participant.settings()
    target = LinkTarget(url=settings.lighthouse, credentials=Credentials(job_id=settings.job_id))

    def has_come():
        status = job_status(target)
        return unless() or status["proposal"] or len(status["quorum_members"]) > 1

    wait_until(has_come, DEADLINE_S)


@dataclasses.dataclass
class Life:
    """What one start of a group has seen."""

    # The parameters after each step that this group has contributed to.
    weights: dict[int, list[torch.Tensor]] = dataclasses.field(default_factory=dict)
    # Why the steps have not committed that its optimizers were to make.
    aborts: list[str] = dataclasses.field(default_factory=list)
    # What the loop has kept. It is None if the job has finished before the loop did.
    results: list[torch.Tensor] | None = None
    last_step: int = 0


class _NotingOptimizer(es.Optimizer):
    @torch.compiler.disable
    def step(self, closure=None):
        result = super().step(closure)
        self.note(result)
        return result


class RejoinStrategy(EverstepStrategy):
    """The loop counts by `manager.steps()`, and what it does is noted in `life`."""

    optimizer_type = _NotingOptimizer

    def __init__(self, group, manager, dies_at, folder):
        is_first_life = not (folder / f"started {group}").exists()
        (folder / f"started {group}").touch()
        super().__init__(group, manager, dies_at=dies_at if group == 1 and is_first_life else 0)
        # Each point at which the group may die belongs to one step, so it makes no more than this.
        self._steps_before_kill = dies_at
        self._folder = folder
        self.life = Life()

    def optimize(self, optimizer):
        wrapped = super().optimize(optimizer)
        wrapped.note = self._note
        return wrapped

    def _note(self, result):
        if not result:
            self.life.aborts.append(result.why)
        elif self._manager.is_participating():
            wrapped = {id(it): it for it in self._kept if id(it) in self._models}.values()
            parameters = [it.detach().clone() for module in wrapped for it in module.parameters()]
            self.life.weights[result.step] = parameters

    def batches(self, *shape):
        for number, step in enumerate(self._manager.steps(STEPS_MAX)):
            together = self._manager.batches_committed() - step
            if together >= self._steps_before_kill + STEPS_TOGETHER:
                return
            if self._manager.num_participants() == 1 and step - together >= STEPS_ALONE:
                has_failed = (self._folder / "failed").exists
                wait_for_joiner(self._manager, unless=has_failed)
                assert not has_failed(), "the group that was killed has failed again"
            yield self._batch(number, shape)
        raise AssertionError("the group that was killed has never contributed again")


def _script(manager, group, loop, dies_at, folder):
    strategy = RejoinStrategy(group, manager, dies_at, folder)
    try:
        LOOPS[loop](strategy)
        strategy.life.results = strategy.results()
    except es.GroupDrained:
        pass
    except Crash:
        raise
    except Exception:
        (folder / "failed").touch()
        raise
    strategy.life.last_step = manager.current_step()
    return strategy.life


def kill_and_rejoin(loop: str, dies_at: int, folder: Path) -> tuple[Life, Life]:
    """Return the life of the group that stayed, and the second life of the one that was killed.

    `dies_at` counts the forward passes and the steps of optimizers.
    """
    folder.mkdir()
    on = Processes(has_process_group=loop == "torchs_ddp_inside")
    # These loops do not call `manager.steps()`. They catch up as they do in automatic groups.
    options = {"join": "run_along", "ignore": ["strategy.life", "strategy._models"]}
    stayed, *rejoined = run_groups(2, _script, loop, dies_at, folder, on=on, **options)
    # A group has no result if the job ends while it is still catching up.
    return stayed, rejoined[0] if rejoined else Life()
