"""Each recipe of the manual ends with the weights of a plain run under torchrun."""

import os
import re

import pytest
import torch

from tests.gpu import EMULATED
from tests.integrations.other_trainers import scripts
from tests.support.kit.agents import QUIET, ROOT, script, start_agent, stderr_of

DEADLINE_S = 240.0
PAGE = (ROOT / "docs/integrations/other-trainers.md").read_text()


def recipe_of(heading):
    return re.search(rf"## {heading}\n.*?```python\n(.*?)```", PAGE, re.DOTALL)[1]


def write(folder, template, recipe):
    folder.mkdir(exist_ok=True)
    return script(folder, scripts.HEAD + template.replace("RECIPE", recipe) + scripts.TAIL)


def run(spawn, folder, words, disturbance, code):
    (folder / "disturbance").write_text(disturbance)
    options = ("--standalone", "--no-standby", "--max-restarts=1", "--nproc-per-node=2")
    agent = start_agent(spawn, folder, *options, *words)
    (folder / "agent").write_text(str(agent.pid))
    assert agent.wait(DEADLINE_S) == code, agent.output()
    return stderr_of(agent)


def assert_same_as_under_torchrun(spawn, folder, template, recipe, plain, *arguments):
    words = (write(folder, template, recipe), *arguments)
    log = run(spawn, folder, words, "stop 3", code=92) + run(spawn, folder, words, "kill 6", code=0)
    assert "resuming from the stored checkpoint" in log
    assert "resuming from the in-memory checkpoint" in log
    assert not re.search("may be rounding|may be wrong|undoes that|That is kept", log)

    undisturbed = folder / "undisturbed"
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    words = [*torchrun, write(undisturbed, template, plain), *arguments]
    job = spawn(words, env=QUIET | {"PYTHONPATH": path, "TMPDIR": str(undisturbed)})
    assert job.wait(DEADLINE_S) == 0, job.output()
    for name in ("weights-0.pt", "weights-1.pt"):
        actual, expected = (torch.load(it / name) for it in (folder, undisturbed))
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)


class TestMegatron:
    pytestmark = EMULATED

    @pytest.mark.parametrize("parallelism", ["distributed", "overlapping", "tensor"])
    def test_the_recipe_is_exact_through_a_stop_and_a_kill(self, spawn, tmp_path, parallelism):
        pytest.importorskip("megatron")
        recipe = recipe_of("Megatron-Core")
        loop = recipe[recipe.index("for step in") :].replace("memory.steps", "range")
        plain = f"batches = (it for _ in range(STEPS) for it in loader)\n{loop}"
        assert_same_as_under_torchrun(spawn, tmp_path, scripts.MEGATRON, recipe, plain, parallelism)


@pytest.mark.extra
class TestOlmoCore:
    @pytest.fixture(autouse=True)
    def _is_installed(self):
        pytest.importorskip("olmo_core")

    def test_the_recipe_is_exact_through_a_stop_and_a_kill(self, spawn, tmp_path):
        recipe = recipe_of("OLMo-core")
        assert_same_as_under_torchrun(spawn, tmp_path, scripts.OLMO_CORE, recipe, "trainer.fit()")

    def test_a_callback_that_does_not_pass_the_trainer_is_refused(self, spawn, tmp_path):
        recipe = recipe_of("OLMo-core").replace(', "trainer": self.trainer', "")
        words = [write(tmp_path, scripts.OLMO_CORE, recipe)]
        assert "Pass that Trainer among the objects" in run(spawn, tmp_path, words, "kill 5", 90)
