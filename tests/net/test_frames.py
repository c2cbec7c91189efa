"""A frame gives back the message that went into it, however its bytes arrive, or is refused."""

import io
import socket

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from everstep.net.frames import (
    LENGTH,
    FrameTooLong,
    IllegalFrame,
    frame,
    read_exactly,
    read_message,
    take_message,
)

TEXTS = msgspec.msgpack.Decoder(str)
BYTES_MAX = 1000


def take(data, bytes_max=BYTES_MAX):
    return take_message(bytearray(data), TEXTS, bytes_max)


def read(data, bytes_max=BYTES_MAX):
    return read_message(io.BytesIO(data).read, TEXTS, bytes_max)


BOTH_READERS = pytest.mark.parametrize("receive", [take, read])


def test_a_frame_is_a_length_of_four_bytes_and_a_messagepack_value():
    assert frame("hi") == b"\0\0\0\x03\xa2hi"


@given(st.lists(st.text(max_size=50), max_size=5), st.integers(1, 20))
def test_messages_come_out_whole_and_in_order_however_the_stream_is_cut(messages, piece_bytes):
    stream = b"".join(map(frame, messages))
    received = bytearray()
    taken = []
    for start in range(0, len(stream), piece_bytes):
        received += stream[start : start + piece_bytes]
        while (message := take_message(received, TEXTS, BYTES_MAX)) is not None:
            taken.append(message)
    assert taken == messages
    assert not received


@BOTH_READERS
def test_a_frame_of_exactly_the_limit_is_accepted(receive):
    assert receive(frame("hi"), bytes_max=3) == "hi"


@BOTH_READERS
def test_a_longer_frame_is_refused_before_its_bytes_have_come(receive):
    with pytest.raises(FrameTooLong, match="a frame of 1001 bytes"):
        receive(LENGTH.pack(BYTES_MAX + 1))


@BOTH_READERS
@pytest.mark.parametrize(
    "payload",
    [b"", b"\x07", b"\xc1", b"\xa1\xff", b"\xa1ab"],
    ids=["empty", "another type", "no MessagePack", "no UTF-8", "bytes left over"],
)
def test_what_is_no_message_of_the_protocol_is_refused(receive, payload):
    with pytest.raises(IllegalFrame):
        receive(LENGTH.pack(len(payload)) + payload)


def test_a_connection_that_ends_within_a_frame_is_an_error_and_no_message():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(frame("whole") + frame("cut short")[:-1])
        theirs.shutdown(socket.SHUT_WR)

        def receive():
            return read_message(lambda count: read_exactly(ours, count), TEXTS, BYTES_MAX)

        assert receive() == "whole"
        with pytest.raises(ConnectionResetError):
            receive()
