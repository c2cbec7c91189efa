"""A resume from memory puts each tensor on its GPU, and restores CUDA's generator (emulated)."""

import pytest

from tests.gpu import EMULATED
from tests.memory import jobs
from tests.memory.tiny_jobs import TinyJob

pytestmark = EMULATED


@pytest.mark.parametrize("how", [[], ["--fsdp"]], ids=["ddp", "fsdp"])
def test_a_kill_changes_no_result_on_gpus(spawn, tmp_path, how):
    agent = jobs.run(spawn, tmp_path, "1:12:kill", *how)

    # The host runs ahead of its GPU, so rank 0 may have printed the failed step too.
    assert jobs.steps_run(agent) in [jobs.spans((1, last), (10, jobs.STEPS)) for last in (11, 12)]
    jobs.assert_same_as_under_torchrun(spawn, tmp_path, *how)


@pytest.mark.cold
def test_the_output_of_an_aborted_collective_is_never_saved(spawn, tmp_path):
    source = """
        import ctypes
        os.environ["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] = "1000"
        # With this value torch aborts the collective and lets the process live, so the save is made.
        os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "2"
        torch.cuda.set_device(RANK)
        dist.init_process_group("nccl")
        t = Tiny(width=64, every_steps=1)
        t.model.cuda()
        for step in t.memory.steps(6):
            wait_for_save(t.memory)
            t.model.weight.grad = torch.full_like(t.model.weight, -0.5)
            if step == 3 and RANK and once("fault"):
                ctypes.CDLL(os.environ["FAKEGPU_LIBRARY"]).fakegpu_lose_packets()
            dist.all_reduce(t.model.weight.grad)
            t.optimizer.step()
        t.finish()
        dist.destroy_process_group()
    """
    options = "--no-standby --nproc-per-node 2 --max-restarts 1"
    run = TinyJob(spawn, tmp_path, source, options=options).wait()

    assert "resuming from the in-memory checkpoint of step 3" in run.log
    assert "does not report a failed NCCL collective" not in run.log
    assert run.said("weight") == ["6.0"]


def test_a_batch_on_which_a_kernel_fails_is_skipped_wherever_the_host_notices(spawn, tmp_path):
    source = """
        t = Tiny(width=64, max_skips=1)
        t.model.cuda()
        labels = torch.tensor([[0], [0], [0], [7], [0], [0]], device="cuda")
        for _, index in t.memory.enumerate(torch.utils.data.DataLoader(range(6), batch_size=None)):
            wait_for_save(t.memory)
            t.model.weight.grad = torch.full_like(t.model.weight, -1.0)
            torch.cuda._sleep(250_000_000)
            loss = torch.nn.functional.nll_loss(t.model.weight[:, :2].detach(), labels[index])
            if index == 3 and once("notices early"):
                loss.item()
            t.optimizer.step()
            loss.item()
        t.finish()
    """
    run = TinyJob(spawn, tmp_path, source, options="--no-standby --max-restarts 1").wait()

    assert "skipped at step 4" in run.log
    assert run.said("weight") == ["5.0"]
