"""What the training scripts of these tests share: their plan, their failures and their results."""

import hashlib
import importlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch.distributed as dist

from everstep.memory.nodes.pinning import unpin_retired
from tests.support.proc import kill_own_group
from tests.support.sessions import latest_session


class Attempt:
    """One rank, from its start to its end."""

    def __init__(self, plan):
        self._folder = Path(plan["folder"])
        os.chdir(self._folder)
        self.get = plan.get
        self.rank = int(os.environ["RANK"])
        self._is_last_rank = self.rank + 1 == int(os.environ["WORLD_SIZE"])
        # These are the arguments of the adapter.
        self.options = {
            "every_steps": plan.get("every_steps", 1),
            "directory": plan.get("directory"),
            **plan.get("adapter", {}),
        }
        self._first = None
        self.counts = dict(plan.get("counts", {}))

    def within_step(self, done):
        """Fail as planned, in the step that follows `done` others."""
        if self._first is None:
            self._first = done
            if self.rank == 0:
                with open(self._folder / "starts", "a") as starts:
                    print(done, file=starts)
        if self.get("plain"):
            return
        if done == self.get("unsavable_after"):
            self.counts["file"] = sys.stdout
        if "tokens" in self.counts:
            self.counts["tokens"] += 1
        saver = latest_session().saver
        # Waiting for each save keeps a busy machine from changing the step of a resume.
        while done >= self._first + 2 and not saver.schedule.is_idle and saver.is_running:
            unpin_retired()
            time.sleep(0.001)
        marker = self._folder / f"failed-{done}"
        if not self._is_last_rank or marker.exists():
            return
        if done in self.get("faults", ()) or done == self.get("diverges"):
            if done != self.get("diverges"):
                marker.touch()
            latest_session().objects.trained_parameters()[0].detach().fill_(float("nan"))
        if done in self.get("kills", ()):
            marker.touch()
            kill_own_group()
        if done == self.get("stop"):
            marker.touch()
            # A scheduler signals the agent and the workers.
            os.kill(int((self._folder / "agent").read_text()), signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            while saver.schedule.stop_step == float("inf"):
                time.sleep(0.001)

    def is_over_budget(self, done):
        """Return whether this job has made the number of steps that its plan allows."""
        return self._first is not None and done - self._first == self.get("budget")

    def own_objects(self):
        """Return the objects that the plan adds to the trainer's."""
        return ({"counts": self.counts} if self.counts else {}) | self.get("objects", {})

    def finish(self, model, **more):
        files = sorted(map(str, Path("out").rglob("*")))
        result = {"weights": digest_of(model), "files": files if self.rank == 0 else [], **more}
        if "tokens" in self.counts:
            result["tokens"] = self.counts["tokens"]
        Path(f"result-{self.rank}").write_text(json.dumps(result))
        if dist.is_initialized():
            dist.barrier()


def digest_of(model):
    held = [getattr(it, "ds_tensor", it) for it in model.parameters()]
    local = [getattr(it, "to_local", it.detach)().detach().float().cpu() for it in held]
    assert sum(it.numel() for it in local)
    assert all(it.isfinite().all() for it in local)
    return hashlib.sha256(b"".join(it.numpy().tobytes() for it in local)).hexdigest()


def zero_config(stage):
    # This operator would compile for minutes, and Gloo will do.
    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None
    sizes = {"reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}
    return {"zero_optimization": {"stage": stage, **sizes}, "train_micro_batch_size_per_gpu": 2}
