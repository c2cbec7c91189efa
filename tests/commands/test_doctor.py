"""`everstep doctor` says what of a machine would disrupt a job, and what to do."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from everstep.commands import doctor
from everstep.lighthouse.app import Lighthouse
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.support.processes import Spawner


@pytest.fixture
def lighthouse() -> Iterator[str]:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as running:
        yield running.address


@pytest.mark.soak
def test_a_machine_that_is_well_passes_with_a_collective_of_its_own(
    spawn: Spawner, lighthouse: str
) -> None:
    examined = spawn(["-m", "everstep.cli", "doctor", "--lighthouse", lighthouse])
    assert examined.wait(90.0) == 0, examined.output()
    assert f"lighthouse: http://{lighthouse} answers" in examined.output()
    assert "2 processes reduce over gloo" in examined.output()
    examined = spawn(["-m", "everstep.cli", "doctor", "--node", "--lighthouse", "127.0.0.1:1"])
    assert examined.wait(90.0) == 0, examined.output()
    assert not examined.stdout_path.read_text()


def test_a_lighthouse_that_does_not_answer_comes_with_its_port(lighthouse: str) -> None:
    down = target(lighthouse="127.0.0.1:1")
    found = next(found for found in doctor.examine(down) if found.what == "lighthouse")
    assert found.is_fatal
    assert "port 1" in found.remedy


def test_a_taken_port_is_named() -> None:
    with socket.create_server(("", 0)) as taken:
        found = doctor.port(taken.getsockname()[1])
    assert "start yours with --port" in found.remedy


OLD_DRIVER = "case $1 in *recovery*) echo 'Field is not a valid field to query.'; exit 2;; esac"
ASKS_FOR_REBOOT = "case $1 in *recovery*) echo '3, Reboot'; exit;; esac"


@pytest.mark.parametrize(
    ("program", "said", "is_fatal"),
    [
        ("echo '3, NVIDIA H200, 2, Not Active, P0'", "2 uncorrected memory errors", True),
        ("echo '3, NVIDIA H200, 0, Active, P0'", "NVIDIA H200", False),
        (f"{OLD_DRIVER}; echo '3, H200, [N/A], [N/A], [GPU requires reset]'", "a reset", True),
        (f"{ASKS_FOR_REBOOT}; echo '3, H200, 0, Not Active, P0'", "requires a reset", True),
        ("echo 'Unable to determine the device handle' >&2; exit 15", "Unable to determine", True),
    ],
)
def test_an_unhealthy_gpu_is_named_with_a_remedy(
    program: str, said: str, is_fatal: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tool = tmp_path / "nvidia-smi"
    tool.write_text(f"#!/bin/sh\n{program}\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    found = next(
        found for found in doctor.examine(None) if found.what.startswith("GPU ") or found.is_fatal
    )
    assert said in found.detail
    assert (found.is_fatal, bool(found.remedy)) == (is_fatal, True)
