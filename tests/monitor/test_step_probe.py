"""The agent's side of the count of a worker's steps."""

import os

import pytest

from everstep.monitor import page
from everstep.monitor.step_probe import StepProbe


def test_a_probe_that_cannot_be_opened_keeps_no_pipe():
    probe = StepProbe(-1, page.blank())
    with pytest.raises(OSError, match="Bad file descriptor"):
        probe.open()
    assert not [fd for fd in probe._pipe if os.path.exists(f"/proc/self/fd/{fd}")]
