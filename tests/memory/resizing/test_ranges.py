"""A rank verifies each range that it reads from another node."""

import socket

import pytest

from everstep.core.memory.parts import CheckpointId, PartId
from everstep.memory.nodes.buffers import checksum
from everstep.memory.nodes.transfer import RemotePart, UnusablePart
from everstep.net.frames import frame


def test_a_range_that_has_changed_on_its_way_is_refused():
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = socket.create_connection(server.getsockname())
        with near, server.accept()[0] as far:
            sent = frame(checksum(memoryview(b"abcd")))
            far.sendall(frame(100) + b"abcd" + sent + b"abcX" + sent)
            part = RemotePart(near, PartId(CheckpointId(generation=1, step=4, world_size=2), 0))

            assert part[8:12] == b"abcd"
            with pytest.raises(UnusablePart, match="checksum"):
                part[8:12]
