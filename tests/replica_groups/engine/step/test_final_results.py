"""What a script was given never changes: a kill at any moment leaves equal replicas, whatever the loop does with it."""

import pytest

from tests.support.kit.job import Job, Running, assert_nothing_lost, assert_same_bits
from tests.support.kit.worker.manual_loops import LOOPS
from tests.support.variants import with_quick

STEPS_BEFORE = 3


def sweep(loop: str, moments_s: list[float]) -> None:
    """One job; its third group is ended at each of these moments of a step, and started again."""
    with Job(3) as job:
        job.start_all(
            {group: {"loop": loop} for group in range(2)} | {2: victim(loop, moments_s[0])}
        )
        survivors = [job.running[0], job.running[1]]
        victims: list[Running] = [job.running[2]]
        for moment_s in [*moments_s[1:], 0.0]:
            job.until_exited(victims[-1])
            victims.append(job.start(2, **victim(loop, moment_s)))
        job.until(
            lambda: all(m.participants == 3 for m in [*survivors, victims[-1]]),
            "the last one is back",
        )
        job.stop([*survivors, victims[-1]])
        assert_nothing_lost(survivors)
        assert_same_bits([*survivors, *victims])
        assert sum(victim.steps != [] for victim in victims) > len(victims) // 2


def victim(loop: str, moment_s: float) -> dict[str, object]:
    return {"loop": loop, "die_after_s": moment_s, "after_steps": STEPS_BEFORE}


@pytest.mark.parametrize("loop", with_quick(LOOPS, "accumulates"))
def test_a_kill_leaves_equal_replicas_where_a_loop(loop: str) -> None:
    sweep(loop, [0.0008, 0.0025])


@pytest.mark.soak
@pytest.mark.parametrize("loop", LOOPS)
def test_a_kill_at_any_moment_leaves_equal_replicas_where_a_loop(loop: str) -> None:
    sweep(loop, [moment * 0.0002 for moment in range(1, 41)])
