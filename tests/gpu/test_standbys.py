"""A standby never starts CUDA, whose context would take memory from the workers (emulated)."""

import contextlib

import pytest

from everstep.core.import_plan import ImportPlan
from everstep.launcher.workers.interpreter import ImportRefused
from everstep.launcher.workers.standby_pool import Standbys
from everstep.launcher.workers.starter import Starter
from tests.gpu import EMULATED
from tests.launcher.workers.workers import Scripts, Worker, environment

pytestmark = EMULATED

USES_GPU = "import torch\nprint(torch.ones(1, device='cuda').device)"


@pytest.mark.cold
def test_only_the_worker_may_start_cuda(tmp_path):
    (tmp_path / "timm.py").write_text(USES_GPU)
    settings = Standbys(count=1, search_path=str(tmp_path), after_s=3600.0)
    with contextlib.closing(Starter(standbys=settings)) as starter:
        with pytest.raises(ImportRefused, match="timm: it starts CUDA"):
            starter.standbys.load(environment(), ImportPlan(modules=("timm",)))

        starter.standbys.load(environment(), ImportPlan(modules=("transformers.modeling_utils",)))
        (standby,) = starter.standbys.pids
        with Worker(starter, Scripts(tmp_path).script(USES_GPU)) as worker:
            assert (worker.pid, worker.read_line()) == (standby, "cuda:0")
