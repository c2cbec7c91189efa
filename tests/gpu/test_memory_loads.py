"""However often a resume loads, an unchanged state crosses to the GPU once (emulated)."""

import pytest

from tests.gpu import EMULATED
from tests.memory.tiny_jobs import TinyJob

pytestmark = EMULATED

SOURCE = """
    from torch.distributed.fsdp import fully_shard
    from torch.utils._python_dispatch import TorchDispatchMode

    class Uploads(TorchDispatchMode):
        kib = 0
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            if function is torch.ops.aten.copy_.default and args[0].is_cuda and args[1].is_cpu:
                self.kib += args[1].nbytes >> 10
            return function(*args, **(kwargs or {}))

    torch.cuda.set_device(RANK)
    dist.init_process_group("nccl")
    model = torch.nn.Linear(512, 512, bias=False, device="cuda")
    torch.nn.init.zeros_(model.weight)
    fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
    objects = {"model": model, "optimizer": optimizer}
    memory = es.MemoryCheckpointer(objects, directory="stored", resizable=True, ignore=["uploads"])
    uploads = Uploads().__enter__()
    was_restored = memory.restore()
    for epoch in memory.epochs(1):
        if was_restored and sys.argv[1] == "edit":
            model.weight.detach().to_local()[3, 5] = 99
        for step in memory.steps(4):
            if step == (2 if was_restored else 0):
                uploads.__exit__(None, None, None)
                say("uploaded", uploads.kib)
            model.weight.grad = torch.full_like(model.weight, -1.0)
            optimizer.step()
            optimizer.zero_grad()
            if step == 1:
                if RANK == 0:
                    os.kill(os.getppid(), signal.SIGTERM)
                until(lambda: memory._session.saver.schedule.stop_step < float("inf"))
    say("weights", model.weight.detach().to_local().cpu().unique().tolist())
    dist.destroy_process_group()
"""


# The weights and the momentum have 1 MiB each. The edit is in the half of the former rank 0.
@pytest.mark.parametrize(
    ("former_ranks", "edit", "kib"), [(1, "none", 2048), (2, "none", 2048), (2, "edit", 2560)]
)
def test_three_loads_upload_each_tensor_once_unless_it_has_changed(
    spawn, tmp_path, former_ranks, edit, kib
):
    def run(ranks):
        options = f"--no-standby --standalone --nproc-per-node {ranks}"
        return TinyJob(spawn, tmp_path, SOURCE, edit, options=options)

    run(former_ranks).wait(92)
    resumed = run(1).wait()

    assert resumed.said("uploaded") == [str(kib)]
    assert resumed.said("weights") == ["[6.125]"]
