"""Trains a GPT for bench/memory/gpu_speed.py, and appends the time of each event to the file "events"."""

import json
import os
import shutil
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import staging
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import everstep as es

sys.path.insert(0, str(Path(__file__).parents[1] / "memory/recipes"))

import kit


def note(event, **more):
    with open("events", "a") as file:
        print(json.dumps({"event": event, "at": time.time(), **more}), file=file)


class AsyncSaves:
    """Saves with `dcp.async_save` as torchtitan does: the copy runs until the next update."""

    def __init__(self, model, optimizer, device):
        self._objects = (model, optimizer)
        is_on_gpu = device == "cuda"
        options = staging.StagingOptions(
            use_pinned_memory=is_on_gpu, use_non_blocking_copy=is_on_gpu
        )
        self._stager = staging.DefaultStager(options)
        self._pending = None

    def _state(self):
        return dict(zip(("model", "optimizer"), get_state_dict(*self._objects), strict=True))

    def load(self):
        """Load the latest complete checkpoint, if there is one, and return its step."""
        step = max((int(it.parent.name) for it in Path().glob("*/.metadata")), default=0)
        if step:
            state = self._state()
            dcp.load(state, checkpoint_id=str(step))
            set_state_dict(
                *self._objects, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
            )
        return step

    def wait_for_copy(self):
        if self._pending:
            self._pending.staging_completion.result()

    def wait_for_write(self):
        if self._pending:
            self._pending.upload_completion.result()
        # A small disk has no room for all checkpoints.
        for step in sorted(int(it.parent.name) for it in Path().glob("*/.metadata"))[:-1]:
            shutil.rmtree(str(step))

    def save(self, step):
        self._pending = dcp.async_save(
            self._state(), checkpoint_id=str(step), async_stager=self._stager
        )


def main(way, device, width, layers, tokens, saves, every_steps, is_compiled):
    note("launch and imports")
    kit.devices.take_own(device, 0)
    dist.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo")
    dist.all_reduce(torch.zeros(1, device=device))
    note("CUDA and NCCL")
    torch.manual_seed(0)
    with torch.device(device):
        net = kit.GPT(width, layers, vocabulary=24 * width, dropout=0.0)
    model = torch.nn.parallel.DistributedDataParallel(net, gradient_as_bucket_view=True)
    model = torch.compile(model) if is_compiled else model
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    # Each parameter has two moments.
    note("building the model", state_bytes=3 * sum(it.nbytes for it in net.parameters()))

    # The kill comes just before a further save, and the job ends with the step after it.
    last = (saves + 1) * every_steps - 1
    rival = AsyncSaves(net, optimizer, device) if way == "torchrun" else None
    if rival:
        steps = range(rival.load(), last + 1)
    else:
        objects = {"model": model, "optimizer": optimizer}
        steps = es.MemoryCheckpointer(objects, every_steps=every_steps).steps(last + 1)
    for step in steps:
        note("loading the state")
        for _ in range(2):
            with torch.autocast(device, torch.bfloat16):
                loss = model(torch.randint(512, (8, tokens // 16 + 1), device=device))
            loss.item()
            loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        if rival:
            rival.wait_for_copy()
        optimizer.step()
        optimizer.zero_grad()
        loss.item()
        note("step", step=step)
        if Path("killed").exists():
            break
        # The rival gets the time that its disk needs, which is not counted.
        if rival and (step + 2) % every_steps == 0:
            rival.wait_for_write()
            note("written")
        if rival and (step + 1) % every_steps == 0 and step < last:
            rival.save(step + 1)
        if step == last:
            Path("killed").touch()
            note("kill")
            os.kill(os.getpid(), signal.SIGKILL)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
