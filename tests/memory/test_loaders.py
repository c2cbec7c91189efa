"""Each kind of loader continues exactly, at every position of two passes (positions.py)."""

import re

import pytest

from tests.kit.agents import start_agent, stderr_of
from tests.memory import loader_kinds, positions

DEADLINE_S = 280.0


@pytest.mark.parametrize(
    ("group", "ranks"),
    [
        ("WITHOUT_WORKERS", 1),
        pytest.param("WITH_WORKERS", 1, marks=pytest.mark.soak),
        pytest.param("TORCHDATA", 1, marks=pytest.mark.extra),
        pytest.param("DATASETS", 1, marks=pytest.mark.extra),
        pytest.param("ACCELERATE", 1, marks=pytest.mark.extra),
        pytest.param("ACCELERATE", 2, marks=pytest.mark.extra),
        pytest.param("MOSAIC", 2, marks=pytest.mark.extra),
    ],
)
def test_a_resume_at_every_position_is_exact_and_a_slow_one_is_announced(
    spawn, tmp_path, group, ranks
):
    kinds = getattr(loader_kinds, group)
    arguments = ("--no-standby", f"--nproc-per-node={ranks}", positions.__file__, str(tmp_path))
    agent = start_agent(spawn, tmp_path, *arguments, *kinds, OMP_NUM_THREADS="1")
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    failures = agent.stdout_path.read_text()
    assert not failures, failures
    warned = set(re.findall(r"(\w+): a resume will read all earlier batches", stderr_of(agent)))
    assert warned == {name for name, kind in kinds.items() if kind.warns}
    assert "begins with another batch" not in stderr_of(agent)
