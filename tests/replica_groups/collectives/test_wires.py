"""The sockets on which members vote."""

import socket
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest

from everstep.core.types import QuorumId
from everstep.errors import PeerLost
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.wires import Wires, _set_blocking_with_timeout


@pytest.fixture
def eight():
    """Each calls the members 1, 2 and 4 ranks ahead, so rank 5 has no wire to rank 0."""
    group = [
        Wires(Membership(quorum_id=QuorumId(1, 1), rank=rank, size=8, timeout_s=20.0))
        for rank in range(8)
    ]
    ports = dict(enumerate(wires.open("127.0.0.1") for wires in group))
    with ThreadPoolExecutor(len(group)) as threads:
        list(threads.map(lambda wires: wires.connect(ports), group))
    yield group
    for wires in group:
        wires.close()


def leave_for_the_loss_of(rank, survivor):
    survivor.pass_on_loss(rank)
    survivor.shut_down()


@pytest.mark.parametrize("survivor", [4, 6], ids=["a caller", "a called member"])
def test_a_survivor_that_closes_its_wires_is_not_taken_for_the_lost_member(eight, survivor):
    eight[0].close()
    leave_for_the_loss_of(0, eight[survivor])
    assert eight[5].who_left() == 0


def test_a_vote_that_a_survivor_has_left_names_the_lost_member(eight):
    eight[0].close()
    leave_for_the_loss_of(0, eight[4])
    with pytest.raises(PeerLost) as raised:
        eight[5].exchange("a vote", [1])
    assert raised.value.peer == 0


def test_a_survivor_that_knows_no_name_is_not_blamed_and_hides_no_death(eight):
    eight[0].close()
    leave_for_the_loss_of(None, eight[3])
    assert [eight[rank].who_left() for rank in (1, 5)] == [0, None]


def test_a_loss_notice_behind_an_unread_vote_is_found_and_is_no_vote(eight):
    eight[4]._send(0, [0] * 9, b"content")
    leave_for_the_loss_of(0, eight[4])
    assert eight[5].who_left() == 0
    assert not eight[6].has_pending_exchange(1)


@pytest.mark.parametrize("timeout_s", [0.5, 2.5, 1800.0])
def test_the_kernel_gets_the_fraction_of_a_timeout_too(timeout_s):
    """To the kernel, a timeout of zero seconds means none at all."""
    with socket.socket() as sock:
        _set_blocking_with_timeout(sock, timeout_s)
        timeval = sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.calcsize("ll"))
    seconds, microseconds = struct.unpack("ll", timeval)
    assert seconds + microseconds / 1e6 == pytest.approx(timeout_s, abs=0.02)
