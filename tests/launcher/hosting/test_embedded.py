"""The lighthouse in an agent takes its limits from `everstep run`, and says why it cannot listen."""

import socket

import pytest

from everstep.errors import ConfigError
from everstep.launcher.hosting.embedded import lighthouse_of, lighthouse_settings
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
        f"port {port} of ::1 is in use: use a different --master-port or --rdzv-endpoint"
    )


def test_the_limits_of_run_are_those_of_its_lighthouse():
    limits = "--heartbeat-timeout 20 --stuck-timeout 5m --stuck-kill-timeout 1h --join-timeout 90"
    made = lighthouse_settings(settings(f"{limits} x.py"))
    assert (made.heartbeat_timeout_s, made.node_timeout_s, made.join_timeout_s) == (20, 20, 90)
    assert (made.stuck_timeout_s, made.stuck_kill_timeout_s) == (300, 3600)
    assert lighthouse_settings(settings("--node-timeout 3 x.py")).node_timeout_s == 3


def test_a_limit_of_zero_is_refused_by_its_option():
    with pytest.raises(ConfigError, match=r"--stuck-timeout.*above 0"):
        settings("--stuck-timeout 0 x.py")


def test_a_limit_for_a_separate_lighthouse_gets_a_warning(caplog):
    with lighthouse_of(settings("--lighthouse 127.0.0.1:29520 --join-timeout 60 x.py")):
        assert "these options have no effect here: --join-timeout" in caplog.text
