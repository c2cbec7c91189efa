"""A joiner serves the state to another while it still fetches it."""

import threading

from everstep.errors import RecoveryFailed
from everstep.recovery.relay import RelayedArrival, snapshot_for_relays
from tests.recovery.trees import assert_same
from tests.recovery.wires import DEADLINE_S, Proxy, Running, fetching, serving, state_of
from tests.support.waiting import wait_until


def stopping_halfway(goes_on, *, breaks=False):
    def tamper(offset, data):
        if offset > 1 << 19:
            goes_on.wait(DEADLINE_S)
        return None if breaks and goes_on.is_set() else data

    return tamper


def test_a_relay_passes_on_what_it_has_and_its_reader_waits_for_the_rest():
    goes_on = threading.Event()
    answers = []
    with (
        serving(snapshot_for_relays(state_of(1))) as (_, holder),
        serving() as (relay, url),
        Proxy(holder, stopping_halfway(goes_on)) as slow,
        Proxy(url, lambda _, data: answers.append(data) or data) as watched,
        Running(fetching(slow.url, arrival=RelayedArrival(None, relay.lend))),
        Running(fetching(watched.url, retries=0)) as reader,
    ):
        wait_until(lambda: reader.fetch.report.done_bytes and b" 404 " in answers[-1], DEADLINE_S)
        goes_on.set()
        assert_same(reader.wait().state, state_of(1))


def test_a_relay_that_loses_its_primary_takes_no_other_groups_state():
    goes_on = threading.Event()
    offers = []
    with (
        serving(snapshot_for_relays(state_of(1))) as (_, primary),
        serving() as (other, url),
        Proxy(primary, stopping_halfway(goes_on, breaks=True)) as doomed,
        Running(fetching(doomed.url, url, arrival=RelayedArrival(None, offers.append))) as relay,
    ):
        wait_until(lambda: offers, DEADLINE_S)
        other.lend(snapshot_for_relays(state_of(1) | {"lr": 1.0}))
        goes_on.set()
        assert isinstance(relay.wait().error, RecoveryFailed)
