"""Donors and joiners that are processes of their own, killed and stopped by the kernel in the middle of a transfer."""

import signal
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
import torch

from everstep.errors import RecoveryFailed
from everstep.recovery import Arrival, Snapshot
from everstep.replica_groups.recovery.http_fetch import Fetch
from tests.replica_groups.recovery.far import CHUNK_BYTES, far_donors, join_and_die
from tests.replica_groups.recovery.trees import assert_same
from tests.replica_groups.recovery.wires import (
    TOKEN,
    Proxy,
    Running,
    fetching,
    flipping,
    serving,
    state_of,
)
from tests.support.kit.forks import Forked
from tests.support.proc import stat_of
from tests.support.waiting import wait_until

START_S = 60.0
MIB = 16.0


def fetch_from(
    donors: list[tuple[Forked, str]], on_progress: Callable[[int, int], None], **fields: Any
) -> Fetch:
    return fetching(*(url for _, url in donors), token=TOKEN, on_progress=on_progress, **fields)


class Striking:
    """Sends each donor its signal, once so much of the state has arrived."""

    def __init__(
        self, donors: list[tuple[Forked, str]], shares: dict[int, float], number: signal.Signals
    ) -> None:
        self.struck: list[int] = []
        self._donors = donors
        self._shares = shares
        self._number = number

    def __call__(self, done: int, total: int) -> None:
        for victim, share in self._shares.items():
            if done >= share * total and victim not in self.struck:
                self.struck.append(victim)
                self._donors[victim][0].signal(self._number)


class Landing(Arrival):
    """Lands in `own`, and tells how many chunks have landed, whether they are verified or not."""

    def __init__(self, own: dict[str, Any], on_landed: Callable[[int, int], None]) -> None:
        super().__init__(own, in_place=True)
        self._on_landed = on_landed
        self._landed: set[int] = set()
        self._lock = threading.Lock()

    def filled(self, index: int) -> None:
        super().filled(index)
        with self._lock:
            self._landed.add(index)
            self._on_landed(len(self._landed), self.chunk_count)


@pytest.mark.parametrize("victim", [0, 1])
def test_a_donor_killed_at_half_of_the_transfer_is_replaced_by_the_others(victim: int) -> None:
    with far_donors(3, MIB, TOKEN) as donors:
        strike = Striking(donors, {victim: 0.5}, signal.SIGKILL)
        fetch = fetch_from(donors, strike)
        assert_same(fetch.run(), state_of(MIB))
    assert strike.struck == [victim]
    assert fetch.report.digest_errors == 0


def test_with_all_donors_but_one_killed_the_last_one_sends_the_rest() -> None:
    with far_donors(3, MIB, TOKEN) as donors:
        strike = Striking(donors, {0: 0.2, 1: 0.5}, signal.SIGKILL)
        fetch = fetch_from(donors, strike)
        assert_same(fetch.run(), state_of(MIB))
    assert strike.struck == [0, 1]
    assert set(fetch.report.lost) <= {url for _, url in donors[:2]}


def test_with_all_donors_killed_nothing_is_handed_over() -> None:
    own: dict[str, Any] = {
        "model": {"w": torch.zeros_like(state_of(MIB)["model"]["w"])},
        "step": 0,
        "lr": 0.5,
    }
    with far_donors(2, MIB, TOKEN) as donors:
        strike = Striking(donors, {0: 0.5, 1: 0.5}, signal.SIGKILL)
        # If the primary is late, the other donor may have sent everything before half is verified.
        fetch = fetching(*(url for _, url in donors), token=TOKEN, arrival=Landing(own, strike))
        with pytest.raises(RecoveryFailed):
            fetch.run()
    assert strike.struck == [0, 1]
    assert (own["step"], own["lr"]) == (0, 0.5)
    assert own["model"]["w"].any(), "it had begun to land: whoever holds this has no state"
    assert not torch.equal(own["model"]["w"], state_of(MIB)["model"]["w"])


@pytest.mark.soak
@pytest.mark.timed
def test_a_donor_that_is_stopped_in_the_middle_is_robbed_of_its_work() -> None:
    with far_donors(2, MIB, TOKEN) as donors:
        strike = Striking(donors, {1: 0.3}, signal.SIGSTOP)
        began_at = time.monotonic()
        fetch = fetch_from(donors, strike, stall_s=9.0)
        assert_same(fetch.run(), state_of(MIB))
        assert time.monotonic() - began_at < 5.0
    assert strike.struck == [1]


def test_the_only_donor_may_stall_for_a_while() -> None:
    with far_donors(1, MIB, TOKEN) as donors:
        ((donor, _),) = donors
        strike = Striking(donors, {0: 0.3}, signal.SIGSTOP)
        fetch = fetch_from(donors, strike)
        with Running(fetch) as running:
            wait_until(lambda: bool(strike.struck) and is_stopped(donor), 10.0)
            donor.signal(signal.SIGCONT)
            running.wait()
            assert running.state is not None
            assert_same(running.state, state_of(MIB))


def is_stopped(donor: Forked) -> bool:
    assert donor.process.pid is not None
    stat = stat_of(donor.process.pid)
    return stat is not None and stat.state == "T"


def test_a_joiner_killed_in_the_middle_costs_the_donor_nothing_and_may_come_back() -> None:
    state = state_of(MIB)
    with serving(Snapshot.lend(state, CHUNK_BYTES), TOKEN) as (server, url):
        with Forked(join_and_die, url, TOKEN) as joiner:
            joiner.process.join(START_S)
            assert joiner.process.exitcode == -signal.SIGKILL
        wait_until(lambda: len(server.list_fds()) == 1, 10.0)
        assert_same(fetching(url, token=TOKEN).run(), state)


def test_a_bit_flipped_on_the_wire_is_counted_and_never_lands_for_good() -> None:
    own: dict[str, Any] = {
        "model": {"w": torch.zeros_like(state_of(MIB)["model"]["w"])},
        "step": 0,
        "lr": 0.5,
    }
    with far_donors(1, MIB, TOKEN) as ((_, url),), Proxy(url, flipping(int(MIB) << 19)) as proxy:
        fetch = fetching(proxy.url, token=TOKEN, expected=own, in_place=True)
        assert_same(fetch.run(), state_of(MIB))
    assert fetch.report.digest_errors == 1
    assert torch.equal(own["model"]["w"], state_of(MIB)["model"]["w"])


def test_with_another_token_nothing_is_learned_and_nothing_lands() -> None:
    own: dict[str, Any] = {
        "model": {"w": torch.zeros_like(state_of(1)["model"]["w"])},
        "step": 0,
        "lr": 0.5,
    }
    with far_donors(1, 1.0, TOKEN) as ((_, url),):
        for token in (b"", b"the token of another job"):
            fetch = fetching(url, token=token, expected=own, in_place=True)
            with pytest.raises(RecoveryFailed):
                fetch.run()
            assert fetch.report.total_bytes == 0
    assert not own["model"]["w"].any()
