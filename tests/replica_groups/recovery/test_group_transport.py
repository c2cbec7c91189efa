"""Live state over a process group: members in threads of one process, each with a transport, and real Gloo between."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import torch

from everstep.core.types import QuorumId
from everstep.errors import RecoveryFailed, StateMismatch, StepInterrupted
from everstep.recovery import Meeting, Peer, Place, Snapshot, Transfer
from everstep.replica_groups.collectives.store import HostedStore
from everstep.replica_groups.recovery.transports import GroupTransport
from tests.replica_groups.recovery.trees import assert_same
from tests.replica_groups.recovery.wires import (
    DEADLINE_S,
    KEY,
    TOKEN,
    Running,
    ToldArrival,
    blank_of,
    state_of,
)
from tests.support.waiting import wait_until

CHUNK_BYTES = 1 << 16
ENDS_WITHIN_S = 5.0
MIB = 2.0


class Pair:
    """A joiner (rank 0) and a donor, each with a transport of its own."""

    def __init__(self, store: str, joiner: bytes, donor: bytes) -> None:
        self.joiner, self.donor = GroupTransport(), GroupTransport()
        for transport, token in ((self.joiner, joiner), (self.donor, donor)):
            assert transport.open(Place(host="127.0.0.1", token=token, timeout_s=20.0)) == ""
        self._store = store

    def transfer(self, rank: int) -> Transfer:
        meeting = Meeting(quorum_id=QuorumId(1, 2), store=self._store, prefix="recovery0")
        donors = (Peer(rank=1, name="1#1"), Peer(rank=2, name="2#1"))
        return Transfer(
            key=KEY, rank=rank, joiner=Peer(rank=0, name="0#1"), donors=donors, meeting=meeting
        )

    def offer(self, state: dict[str, Any]) -> Snapshot:
        snapshot = Snapshot.lend(state, CHUNK_BYTES)
        self.donor.offer(snapshot, [self.transfer(1)])
        return snapshot

    def fetch(self, own: dict[str, Any] | None = None, **more: Any) -> Any:
        return self.joiner.fetch(self.transfer(0), ToldArrival(own, **more))


@contextlib.contextmanager
def pair(joiner: bytes = b"", donor: bytes = b"") -> Iterator[Pair]:
    with HostedStore(token=donor) as store:
        made = Pair(store.address, joiner, donor)
        try:
            yield made
        finally:
            for transport in (made.joiner, made.donor):
                transport.close()
                transport.close()
            wait_until(lambda: not _threads(), ENDS_WITHIN_S, what=f"the end of {_threads()}")


def _threads() -> list[str]:
    return [
        thread.name
        for thread in threading.enumerate()
        if thread.name.startswith("everstep-recovery")
    ]


@pytest.mark.parametrize("token", [b"", TOKEN], ids=["open", "token"])
def test_a_state_arrives_whole_in_the_joiners_own_tensors(token: bytes) -> None:
    state, own = state_of(MIB), blank_of(MIB)
    where = own["model"]["w"].data_ptr()
    with pair(token, token) as them:
        them.offer(state)
        fetch = them.fetch(own, in_place=True)
        there = fetch.run()
    assert_same(there, state)
    assert there["model"]["w"].data_ptr() == where
    assert fetch.report.done_bytes == fetch.report.total_bytes == MIB * (1 << 20)
    assert fetch.report.bytes_from == {"1#1": MIB * (1 << 20)}


def test_what_the_joiner_holds_already_is_not_sent() -> None:
    frozen, adapter = torch.rand(1 << 18), torch.rand(64, 8)
    state = {"model": {"frozen": frozen, "adapter": adapter, "head": frozen + 1}}
    own = {"model": {"frozen": frozen.clone(), "adapter": torch.rand(64, 8), "head": frozen + 1}}
    own["model"]["head"][-1] = 0.0  # where no sample of it looks
    with pair() as them:
        them.offer(state)
        fetch = them.fetch(own)
        assert_same(fetch.run(), state)
    assert fetch.report.bytes_from == {"1#1": adapter.nbytes + CHUNK_BYTES}


def test_many_tiny_tensors_and_a_state_without_payload_arrive() -> None:
    tiny = {
        "model": {str(i): torch.full((i % 7,), i) for i in range(3000)},
        "big": torch.arange(100_000),
    }
    for state in (tiny, {"step": 3}):
        with pair() as them:
            them.offer(state)
            assert_same(them.fetch().run(), state)


def test_a_state_that_does_not_fit_is_refused() -> None:
    with pair() as them:
        them.offer(state_of())
        with pytest.raises(StateMismatch, match=r"model\.w is"):
            them.fetch({"model": {"w": torch.ones(5)}, "step": 1, "lr": 1.0}).run()


def test_a_joiner_with_another_token_gets_nothing() -> None:
    with pair(b"another one", TOKEN) as them:
        them.offer(state_of())
        with pytest.raises(RecoveryFailed, match="a different job token"):
            them.fetch().run()


def test_a_fetch_is_aborted_while_it_waits_for_its_donor() -> None:
    with pair() as them, Running(them.fetch(state_of())) as running:
        running.fetch.abort()
        running.wait()
        assert isinstance(running.error, StepInterrupted)


def test_a_fetch_is_aborted_in_the_middle_and_nothing_is_written_any_more() -> None:
    own, has_begun, is_aborted = blank_of(64), threading.Event(), threading.Event()

    def stop_here(*_: int) -> None:
        has_begun.set()
        assert is_aborted.wait(DEADLINE_S)

    with pair() as them:
        them.offer(state_of(64))
        with Running(them.fetch(own, in_place=True, on_progress=stop_here)) as running:
            assert has_begun.wait(DEADLINE_S)
            running.fetch.abort()
            is_aborted.set()
            running.wait()
        assert isinstance(running.error, StepInterrupted)
        own["model"]["w"].fill_(-1)
        them.donor.withdraw(KEY)
    assert own["model"]["w"].eq(-1).all()


def test_a_donor_that_withdraws_in_the_middle_fails_the_fetch_and_continues_at_once() -> None:
    state = state_of(64)
    with pair() as them:
        snapshot = them.offer(state)

        def withdraw(done: int, _total: int) -> None:
            if done > 1 << 22 and not snapshot.is_revoked:
                snapshot.revoke()
                them.donor.withdraw(KEY)
                state["model"]["w"].fill_(-1)

        with pytest.raises(RecoveryFailed, match="1#1"):
            them.fetch(blank_of(64), in_place=True, on_progress=withdraw).run()
