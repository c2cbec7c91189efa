"""The lighthouse in an agent says why it cannot have its port."""

import socket

import pytest

from everstep.errors import ConfigError
from everstep.launcher.hosting.embedded import lighthouse_of
from tests.launcher.config.typed import settings


def test_a_taken_port_is_named_with_its_whole_ipv6_address_and_the_options_of_run():
    try:
        taken = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no IPv6")
    with taken:
        port = taken.getsockname()[1]
        line = f"--nnodes 2 --rdzv-backend c10d --rdzv-endpoint [::1]:{port} --rdzv-conf is_host=1"
        with pytest.raises(ConfigError) as raised, lighthouse_of(settings(f"{line} x.py")):
            pass
    assert str(raised.value) == (
        f"port {port} of ::1 is in use: give another --master-port or --rdzv-endpoint"
    )
