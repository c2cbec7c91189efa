"""What can be told of connections that other code reads."""

import contextlib
import os
import socket
import threading
from collections.abc import Iterator

from everstep.net.sockets import (
    OpenSocket,
    find_without_duplicates,
    has_peer_disconnected,
    is_open,
    open_sockets,
)
from tests.support.waiting import wait_until


@contextlib.contextmanager
def connection() -> Iterator[tuple[socket.socket, socket.socket, OpenSocket]]:
    """Both ends of one, and the first as whoever does not own it knows it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        here = socket.create_connection(listener.getsockname())
        there, _ = listener.accept()
    with here, there:
        yield here, there, OpenSocket(here.fileno(), os.fstat(here.fileno()).st_ino)


def test_a_peer_that_has_closed_is_seen_although_nobody_has_read_what_it_sent() -> None:
    with connection() as (_, there, known):
        there.sendall(b"x" * 1000)
        assert not has_peer_disconnected(known)
        there.close()
        wait_until(lambda: has_peer_disconnected(known), what="the end is known")
        assert is_open(known)


def test_a_reset_is_seen() -> None:
    with connection() as (here, there, known):
        here.sendall(b"unread")
        there.close()
        wait_until(lambda: has_peer_disconnected(known), what="the reset is known")
    assert has_peer_disconnected(known)


def test_a_duplicate_through_which_somebody_looks_is_not_taken_for_a_connection() -> None:
    before = open_sockets()
    with connection() as (here, _, known):
        looking = os.dup(here.fileno())
        done = threading.Timer(0.02, os.close, (looking,))
        done.start()
        found = find_without_duplicates(
            lambda ends: ends.local == here.getsockname(), open_sockets() - before
        )
        done.join()
    assert found == [known]
