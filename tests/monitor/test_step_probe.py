"""The agent's side of the count of a worker's steps."""

import os

import pytest

from everstep.monitor import page
from everstep.monitor.step_probe import StepProbe


def test_a_probe_that_cannot_be_opened_keeps_no_pipe(monkeypatch):
    pipes = []
    pipe2 = os.pipe2

    def recorded(flags):
        pipes.extend(pipe2(flags))
        return tuple(pipes)

    monkeypatch.setattr(os, "pipe2", recorded)
    with pytest.raises(OSError, match="Bad file descriptor"):
        StepProbe(-1, page.blank()).open()
    assert not [fd for fd in pipes if os.path.exists(f"/proc/self/fd/{fd}")]
