"""Of the processes that reach `main_process_first()` together, one goes first."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from everstep.launcher.main_first import POLL_S, one_goes_first

DEADLINE_S = 60.0


@pytest.mark.parametrize("has_first_failed", [False, True])
def test_the_others_follow_together_once_one_has_completed_the_block(tmp_path, has_first_failed):
    lock = str(tmp_path / "lock")
    cache = []
    have_arrived = threading.Barrier(4, timeout=DEADLINE_S)
    are_inside = threading.Barrier(2 if has_first_failed else 3, timeout=DEADLINE_S)
    has_entered = threading.Event()

    def follow():
        have_arrived.wait()
        with one_goes_first(lock, DEADLINE_S):
            has_entered.set()
            if cache:
                are_inside.wait()
            else:
                cache.append("second try")

    with ThreadPoolExecutor() as pool:
        with contextlib.suppress(MemoryError), one_goes_first(lock, DEADLINE_S):
            followers = [pool.submit(follow) for _ in range(3)]
            have_arrived.wait()
            assert not has_entered.wait(POLL_S)
            if has_first_failed:
                raise MemoryError
            cache.append("first try")
        for follower in followers:
            follower.result()
    assert cache == ["second try" if has_first_failed else "first try"]


def test_the_wait_ends_with_a_warning(tmp_path, caplog):
    lock = str(tmp_path / "lock")
    with one_goes_first(lock, DEADLINE_S), one_goes_first(lock, timeout_s=0.01):
        assert "raise the ddp_timeout" in caplog.text
