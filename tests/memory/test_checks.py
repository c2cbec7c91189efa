"""The log says "matches" of a right resume, and names what is wrong with any other."""

import json
import re

import pytest

from tests.memory import resumes
from tests.support.kit.agents import start_agent, stderr_of

DEADLINE_S = 240.0
DEVIATING = ["hides_a_scale", "rounds", "hides_slow_weights"]
RIGHT = [name for name in resumes.SCRIPTS if name not in DEVIATING]


def resumed(spawn, folder, names):
    """Return whether each script has ended exactly, and its lines in the log."""
    agent = start_agent(
        spawn, folder, "--no-standby", resumes.__file__, *names, OMP_NUM_THREADS="1"
    )
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    is_exact = dict(map(json.loads, agent.stdout_path.read_text().splitlines()))
    return is_exact, dict(re.findall(r"<(\w+)>([^<]*)", stderr_of(agent)))


@pytest.mark.parametrize(
    "right",
    [["masters_and_a_meter"], pytest.param(RIGHT, marks=pytest.mark.soak(release=True))],
    ids=["one", "all"],
)
def test_the_log_tells_right_resumes_from_wrong_ones_and_neither_falls_back(spawn, tmp_path, right):
    is_exact, logs = resumed(spawn, tmp_path, [*right, *DEVIATING])

    for name in right:
        assert is_exact[name], name
        assert re.search(r"matches [^;]* the gradients' norms, the weights' norms", logs[name])
    assert re.search(r"differs .* gradients' norms deviate by [\d.]+ %", logs["hides_a_scale"])
    assert re.search(r"differs .* weights' norms deviate .* step 8", logs["hides_slow_weights"])
    assert re.search(r"matches .* deviate by 0.0\d+ % .* may be rounding", logs["rounds"])


@pytest.mark.extra
def test_the_ema_of_diffusers_is_restored_whether_it_is_passed_or_not(spawn, tmp_path):
    is_exact, logs = resumed(spawn, tmp_path, resumes.WITH_DIFFUSERS)

    assert is_exact == {"passed": True, "found": True}
    assert "also restored: ema" in logs["found"]


def test_a_value_that_cannot_be_saved_is_named_and_uses_no_restart(spawn, tmp_path):
    (script := tmp_path / "train.py").write_text("""
import threading, torch, everstep as es
print("started", flush=True)
optimizer = torch.optim.SGD([{"params": [torch.ones(1)], "guard": threading.Lock()}])
for _ in es.MemoryCheckpointer({"optimizer": optimizer}).steps(5):
    optimizer.step()
""")
    agent = start_agent(spawn, tmp_path, "--no-standby", "--max-restarts", "3", str(script))

    assert agent.wait(DEADLINE_S) != 0
    assert agent.stdout_path.read_text().count("started") == 1
    assert "param_groups.0.guard is a lock, which cannot be saved" in stderr_of(agent)
