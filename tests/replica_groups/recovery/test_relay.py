"""A joiner serves the state to another while it still fetches it."""

import threading

import pytest
import torch

from everstep.errors import RecoveryFailed
from everstep.recovery import Arrival
from everstep.replica_groups.recovery.relay import (
    RELAYED_CHUNK_BYTES_MIN,
    RelayedArrival,
    snapshot_for_relays,
)
from tests.replica_groups.recovery.trees import assert_same
from tests.replica_groups.recovery.wires import (
    DEADLINE_S,
    Proxy,
    Running,
    fetching,
    serving,
    state_of,
)
from tests.support.waiting import wait_until


def stopping_halfway(proceed, *, breaks=False):
    def tamper(offset, data):
        if offset > 1 << 19:
            proceed.wait(DEADLINE_S)
        return None if breaks and proceed.is_set() else data

    return tamper


def test_a_relay_passes_on_what_it_has_and_its_reader_waits_for_the_rest():
    proceed = threading.Event()
    answers = []
    with (
        serving(snapshot_for_relays(state_of(1))) as (_, holder),
        serving() as (relay, url),
        Proxy(holder, stopping_halfway(proceed)) as slow,
        Proxy(url, lambda _, data: answers.append(data) or data) as watched,
        Running(fetching(slow.url, arrival=RelayedArrival(None, relay.serve))),
        Running(fetching(watched.url, retries=0)) as reader,
    ):
        wait_until(lambda: reader.fetch.report.done_bytes and b" 404 " in answers[-1], DEADLINE_S)
        proceed.set()
        assert_same(reader.wait().state, state_of(1))


def test_a_relay_that_loses_its_primary_takes_no_other_groups_state():
    proceed = threading.Event()
    offers = []
    with (
        serving(snapshot_for_relays(state_of(1))) as (_, primary),
        serving() as (other, url),
        Proxy(primary, stopping_halfway(proceed, breaks=True)) as doomed,
        Running(fetching(doomed.url, url, arrival=RelayedArrival(None, offers.append))) as relay,
    ):
        wait_until(lambda: offers, DEADLINE_S)
        other.serve(snapshot_for_relays(state_of(1) | {"lr": 1.0}))
        proceed.set()
        assert isinstance(relay.wait().error, RecoveryFailed)


@pytest.mark.parametrize("has_own_tensors", [False, True])
@pytest.mark.parametrize("has_changed", [False, True])
def test_a_fetch_keeps_what_an_interrupted_one_got_unless_it_has_changed(
    has_changed, has_own_tensors
):
    state = {"weight": torch.rand(1 << 18)}
    own = {"weight": torch.zeros(1 << 18)} if has_own_tensors else None
    allocations = {}
    proceed = threading.Event()
    with (
        serving(snapshot_for_relays(state)) as (_, url),
        Proxy(url, stopping_halfway(proceed)) as slow,
        Running(fetching(slow.url, arrival=Arrival(own, allocations=allocations))) as first,
    ):
        wait_until(lambda: first.fetch.report.done_bytes, DEADLINE_S)
        first.fetch.abort()
        first.wait()
        proceed.set()
    if has_changed:
        # Only the last number of each chunk changes, which the chunk's sample does not show.
        state["weight"].view(-1, RELAYED_CHUNK_BYTES_MIN // 4)[:, -1] += 1
    with serving(snapshot_for_relays(state)) as (_, url):
        second = fetching(url, arrival=Arrival(own, allocations=allocations))
        assert_same(second.run(), state)
    kept = second.report.total_bytes - sum(second.report.bytes_from.values())
    assert kept == 0 if has_changed else kept >= first.fetch.report.done_bytes
    assert own is None or not own["weight"].any()
