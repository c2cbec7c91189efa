"""Outside of a training step, the timeout that a script has given to its trainer applies."""

import signal

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extra

DEADLINE_S = 200.0
FRAME = """
import datetime, os, time, torch

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

def work_alone(place, is_main, step):
    if place == os.environ["PLACE"] and is_main and step == 30:
        time.sleep(14)

timeout_s = int(os.environ.get("TIMEOUT", 0))
model = Net(4, 1)
data = [{"x": torch.randn(4)} for _ in range(400)]
"""
SCRIPTS = {
    "accelerate": """
from accelerate import Accelerator, InitProcessGroupKwargs
from everstep.integrations.accelerate import prepare

handler = InitProcessGroupKwargs("gloo", timeout=datetime.timedelta(seconds=timeout_s))
accelerator = Accelerator(kwargs_handlers=[handler] if timeout_s else [])
prepare(accelerator, min_replicas=2)
optimizer = torch.optim.SGD(model.parameters())
model, optimizer, loader = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(data, 4))
for epoch in loader.epochs(1):
    for step, batch in enumerate(loader):
        work_alone("outside", accelerator.is_main_process, step)
        loss = model(**batch)["loss"]
        work_alone("within", accelerator.is_main_process, step)
        time.sleep(1.5 * (accelerator.is_main_process and step == 30))
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
accelerator.end_training()
""",
    "Trainer": """
from transformers import Trainer, TrainerCallback, TrainingArguments
from everstep.integrations.huggingface import prepare

class Evaluates(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        work_alone("outside", state.is_world_process_zero, state.global_step)

arguments = TrainingArguments(
    os.environ["TMPDIR"], use_cpu=True, report_to=[], save_strategy="no",
    **({"ddp_timeout": timeout_s} if timeout_s else {}),
)
trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Evaluates()])
prepare(trainer, min_replicas=2)
trainer.train()
""",
}


def start(spawn, folder, trainer, *options, **environment):
    common = ("--replica-groups=auto", "--no-standby", "--nproc-per-node=2")
    path = script(folder, FRAME + SCRIPTS[trainer])
    return start_agent(spawn, folder, *common, *options, path, as_typed=True, **environment)


@pytest.mark.parametrize("trainer", SCRIPTS)
def test_the_others_wait_for_a_main_process_that_evaluates(spawn, tmp_path, trainer):
    agent = start(spawn, tmp_path, trainer, PLACE="outside", TIMEOUT="7200")
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert "no progress" not in stderr_of(agent)


@pytest.mark.parametrize(
    ("place", "options", "limit_s"),
    [("outside", (), 11), ("within", (), 10), ("outside", ("--stuck-timeout=3",), 3)],
)
def test_a_group_is_evicted_at_the_timeout_that_applies(spawn, tmp_path, place, options, limit_s):
    agent = start(spawn, tmp_path, "accelerate", *options, PLACE=place, TIMEOUT="11")
    expect_eviction(agent, limit_s)


@pytest.mark.parametrize("trainer", SCRIPTS)
def test_a_script_that_chooses_no_timeout_keeps_the_learned_one(spawn, tmp_path, trainer):
    expect_eviction(start(spawn, tmp_path, trainer, PLACE="outside"), 10)


def expect_eviction(agent, limit_s):
    wait_until(lambda: "no progress" in stderr_of(agent) or not agent.is_alive(), DEADLINE_S)
    assert f"(timeout {limit_s}.0 s)" in stderr_of(agent)
    agent.kill(signal.SIGTERM)
    agent.wait(DEADLINE_S)
