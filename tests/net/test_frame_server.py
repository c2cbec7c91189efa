"""The server hands on whole messages, waits for no peer, and drops only the peer at fault."""

import contextlib
import queue
import socket
import threading

import msgspec
import pytest

from everstep.net.frame_server import BUFFERED_BYTES_MAX, FrameServer
from everstep.net.frames import LENGTH, IllegalFrame, frame, read_exactly, read_message
from everstep.net.gate import Gate
from everstep.net.peer_auth import PeerCredentials
from tests.support.proven import proven

DEADLINE_S = 60.0
PURPOSE = "a test"
TEXTS = msgspec.msgpack.Decoder(str)
FRAME_BYTES_MAX = 1 << 24
# This is more than the kernel keeps for a peer that does not read.
LONG_TEXT = "x" * (FRAME_BYTES_MAX // 2)


class Echo:
    """A server that sends each message back. It forbids one, and "close the gate" does that."""

    def __init__(self, stack, buffered_bytes_max):
        self._stack = stack
        self._connected = queue.SimpleQueue()
        self._disconnected = queue.SimpleQueue()
        listener = socket.create_server(("127.0.0.1", 0))
        self._address = listener.getsockname()
        gate = Gate(listener, PeerCredentials(secret=b"", purpose=PURPOSE))
        self.server = FrameServer(gate, self, TEXTS, FRAME_BYTES_MAX, buffered_bytes_max)

    def on_connect(self, connection):
        self._connected.put(connection)

    def on_message(self, connection, message):
        if message == "forbidden":
            raise IllegalFrame("that is forbidden")
        if message == "close the gate":
            self.server.close_gate()
        self.server.send(connection, frame(message))

    def on_disconnect(self, connection):
        self._disconnected.put(connection)

    def connect(self, about=b""):
        """Return a new peer's socket, and the server's connection to it."""
        peer = self._stack.enter_context(proven(self._address, PURPOSE, about))
        peer.settimeout(DEADLINE_S)
        return peer, self._connected.get(timeout=DEADLINE_S)

    def next_disconnected(self):
        return self._disconnected.get(timeout=DEADLINE_S)


@pytest.fixture
def buffered_bytes_max():
    return BUFFERED_BYTES_MAX


@pytest.fixture
def echo(buffered_bytes_max):
    with contextlib.ExitStack() as stack:
        echo = Echo(stack, buffered_bytes_max)
        stop, stopper = map(stack.enter_context, socket.socketpair())
        thread = threading.Thread(target=echo.server.serve_until_readable, args=(stop,))
        thread.start()
        yield echo
        stopper.close()
        thread.join()
        echo.server.close()


def receive(peer):
    return read_message(lambda count: read_exactly(peer, count), TEXTS, FRAME_BYTES_MAX)


def assert_is_served(peer):
    peer.sendall(frame("hello"))
    assert receive(peer) == "hello"


def test_the_handler_learns_who_has_come_and_that_it_has_gone(echo):
    peer, connection = echo.connect(about=b"rank 3")
    assert connection.about == b"rank 3"
    peer.close()
    assert echo.next_disconnected() is connection
    assert connection.why_closed == "its connection closed"
    echo.server.send(connection, frame("too late"))
    assert not connection.unsent


def test_half_a_frame_holds_up_nobody_and_is_completed_later(echo):
    (slow, _), (other, _) = echo.connect(), echo.connect()
    frames = frame("one") + frame("two")
    slow.sendall(frames[:5])
    assert_is_served(other)
    slow.sendall(frames[5:])
    assert [receive(slow), receive(slow)] == ["one", "two"]


@pytest.mark.parametrize(
    ("sent", "why"),
    [
        (LENGTH.pack(FRAME_BYTES_MAX + 1), "a frame of"),
        (frame(7), "Expected `str`"),
        (frame("forbidden"), "that is forbidden"),
    ],
)
def test_a_peer_that_breaks_the_protocol_is_disconnected_alone(echo, sent, why):
    (culprit, connection), (other, _) = echo.connect(), echo.connect()
    culprit.sendall(sent)
    assert echo.next_disconnected() is connection
    assert why in connection.why_closed
    assert_is_served(other)


def test_a_peer_that_does_not_read_holds_up_nobody_and_gets_everything_later(echo):
    (slow, connection), (other, _) = echo.connect(), echo.connect()
    for text in (LONG_TEXT, "next"):
        echo.server.send(connection, frame(text))
    assert_is_served(other)
    assert [receive(slow), receive(slow)] == [LONG_TEXT, "next"]


@pytest.mark.parametrize("buffered_bytes_max", [1000])
def test_a_peer_whose_queue_outgrows_the_limit_is_disconnected(echo):
    _, connection = echo.connect()
    echo.server.send(connection, frame("x" * 1000))
    assert echo.next_disconnected() is connection


@pytest.mark.parametrize("buffered_bytes_max", [1000])
def test_a_peer_whose_incomplete_frame_outgrows_the_limit_is_disconnected(echo):
    culprit, connection = echo.connect()
    culprit.sendall(frame("x" * 2000)[:-1])
    assert echo.next_disconnected() is connection
    assert_is_served(echo.connect()[0])


def test_frames_from_several_threads_are_not_mixed(echo):
    peer, connection = echo.connect()
    texts = [letter * (1 << 20) for letter in "abcdefgh"]
    threads = [
        threading.Thread(target=echo.server.send, args=(connection, frame(text))) for text in texts
    ]
    for thread in threads:
        thread.start()
    assert sorted(receive(peer) for _ in texts) == texts
    for thread in threads:
        thread.join()


def test_what_was_queued_arrives_before_the_server_hangs_up(echo):
    peer, connection = echo.connect()
    echo.server.send(connection, frame(LONG_TEXT))
    hanging_up = threading.Thread(target=echo.server.hang_up, args=(connection, DEADLINE_S))
    hanging_up.start()
    assert receive(peer) == LONG_TEXT
    assert peer.recv(1) == b""
    hanging_up.join()
    assert echo.next_disconnected() is connection


def test_it_hangs_up_also_on_a_peer_that_never_reads(echo):
    _, connection = echo.connect()
    echo.server.send(connection, frame(LONG_TEXT))
    echo.server.hang_up(connection, patience_s=0.01)
    assert echo.next_disconnected() is connection


def test_with_the_gate_closed_only_the_connections_are_left(echo):
    peer, connection = echo.connect()
    peer.sendall(frame("close the gate"))
    receive(peer)
    assert echo.server.fds() == [connection.sock.fileno()]
    assert_is_served(peer)
