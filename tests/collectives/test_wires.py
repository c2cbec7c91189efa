"""The sockets on which members vote."""

import socket
import struct

import pytest

from everstep.collectives.wires import _set_blocking_with_timeout


@pytest.mark.parametrize("timeout_s", [0.5, 2.5, 1800.0])
def test_the_kernel_gets_the_fraction_of_a_timeout_too(timeout_s):
    """To the kernel, a timeout of zero seconds means none at all."""
    with socket.socket() as sock:
        _set_blocking_with_timeout(sock, timeout_s)
        timeval = sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.calcsize("ll"))
    seconds, microseconds = struct.unpack("ll", timeval)
    assert seconds + microseconds / 1e6 == pytest.approx(timeout_s, abs=0.02)
