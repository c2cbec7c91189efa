"""torch's NCCL watchdog imports torch._dynamo on its own thread, when a peer has died."""

import pytest

from tests.support.processes import Spawner

pytestmark = pytest.mark.cold

SCRIPT = """
import sys, threading
import torch
import everstep as es

has_begun, may_end = threading.Event(), threading.Event()

class Slow:
    def find_spec(self, name, path, target=None):
        if name.startswith("torch._dynamo.") and threading.current_thread() is watchdog:
            has_begun.set()
            may_end.wait()

def import_dynamo():
    import torch._dynamo
    has_begun.set()

with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, torch.nn.Linear(3, 2))
    optimizer = es.Optimizer(manager, torch.optim.AdamW(model.parameters()))
    watchdog = threading.Thread(target=import_dynamo, daemon=True)
    sys.meta_path.insert(0, Slow())
    watchdog.start()
    has_begun.wait()
    optimizer.zero_grad()
    model(torch.ones(1, 3)).sum().backward()
    assert optimizer.step()
    may_end.set()
    watchdog.join()
"""


@pytest.mark.soak
def test_a_step_neither_fails_nor_waits_while_another_thread_imports_dynamo(spawn: Spawner) -> None:
    script = spawn(["-c", SCRIPT])
    assert script.wait() == 0, script.output()
