"""Jobs whose checkpoints depend on whether the wrapper passes for torch's DistributedDataParallel.

    python unwrapping_jobs.py ARCHIVE.zip

Each job runs under every release from 0.5.0 on, and resumes if its directory has a checkpoint. The
command stops each after STOPPED_AT steps, and packs the checkpoints.
"""

import copy
import dataclasses
import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.optim.swa_utils import AveragedModel

import everstep as es

STOPPED_AT, ENDS_AT = 2, 4


def unwrap(model: nn.Module) -> nn.Module:
    return model.module if isinstance(model, nn.parallel.DistributedDataParallel) else model


def unwrap_compiled(model: nn.Module) -> nn.Module:
    return getattr(unwrap(model), "_orig_mod", unwrap(model))


def compiled(model: nn.Module) -> Any:
    return torch.compile(model, backend="eager")


def plain_net() -> nn.Module:
    return nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))


class HasChildNamedModule(nn.Linear):
    """Its key `module.weight` names another tensor once the prefix is added."""

    def __init__(self) -> None:
        super().__init__(2, 2)
        self.module = nn.Linear(2, 2)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.module(super().forward(inputs))


class Job:
    def __init__(self, manager: es.Manager, net: nn.Module, momentum: float) -> None:
        self.manager = manager
        self.model = es.DistributedDataParallel(manager, net)
        self.sgd = torch.optim.SGD(net.parameters(), lr=0.1, momentum=momentum)
        self.optimizer = es.Optimizer(manager, self.sgd)

    def train(self, steps: int, after_step: Callable[[], None] = lambda: None) -> None:
        for _ in self.manager.steps(steps):
            self.optimizer.zero_grad()
            (self.model(torch.eye(2)) - torch.eye(2)).square().mean().backward()
            if self.optimizer.step():
                self.sgd.param_groups[0]["lr"] *= 0.5
                after_step()


class Averages:
    """Three usual ways to keep an average of the weights."""

    def __init__(self, model: nn.Module) -> None:
        self.net = unwrap(model)
        self.modules = {"ema": copy.deepcopy(self.net), "swa": AveragedModel(self.net)}
        self.by_name = {name: it.detach().clone() for name, it in self.net.named_parameters()}

    @torch.no_grad()
    def update(self) -> None:
        self.modules["swa"].update_parameters(self.net)
        for name, parameter in self.net.named_parameters():
            self.modules["ema"].get_parameter(name).lerp_(parameter, 0.5)
            self.by_name[name].lerp_(parameter, 0.25)

    def module_tensors(self) -> list[torch.Tensor]:
        return list(nn.ModuleDict(self.modules).state_dict().values())


@dataclasses.dataclass(frozen=True, kw_only=True)
class Script:
    net: Callable[[], nn.Module] = plain_net
    # These get the wrapper, and return the module whose state is saved, and that which loads it.
    saved: Callable[[nn.Module], nn.Module] = unwrap
    loaded: Callable[[nn.Module], nn.Module] | None = None
    strict: bool = True
    momentum: float = 0.9

    def run(self, folder: Path, steps: int) -> list[torch.Tensor]:
        """Train until the job has made `steps` steps. Return the tensors that it ends with."""
        # With the same initial weights, a job that starts over would pass for one that resumes.
        torch.manual_seed(int(folder.exists()))
        # The compiled modules are here for their keys, and compiling them would take seconds.
        with es.Manager() as manager, torch.compiler.set_stance("force_eager"):
            job = Job(manager, self.net(), self.momentum)
            others = self.resume_and_train(job, folder, steps)
        return [*job.model.state_dict().values(), *others]

    def resume_and_train(self, job: Job, folder: Path, steps: int) -> list[torch.Tensor]:
        raise NotImplementedError


class TorchSave(Script):
    def resume_and_train(self, job: Job, folder: Path, steps: int) -> list[torch.Tensor]:
        averages = Averages(job.model)
        if folder.exists():
            state = torch.load(folder / "last.pt")
            modules = averages.modules | {"model": (self.loaded or self.saved)(job.model)}
            for name, module in modules.items():
                module.load_state_dict(state[name], strict=self.strict)
            job.sgd.load_state_dict(state["sgd"])
            steps -= STOPPED_AT
        job.train(steps, averages.update)
        parts = averages.modules | {"model": self.saved(job.model), "sgd": job.sgd}
        folder.mkdir(parents=True, exist_ok=True)
        torch.save({name: it.state_dict() for name, it in parts.items()}, folder / "last.pt")
        return averages.module_tensors()


@dataclasses.dataclass
class AppState:
    """The model and the optimizer as one Stateful, as in torch's recipe."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    options: StateDictOptions | None = None

    def state_dict(self) -> dict[str, Any]:
        model, optimizer = get_state_dict(self.model, self.optimizer, options=self.options)
        return {"model_state_dict": model, "optim_state_dict": optimizer}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        set_state_dict(self.model, self.optimizer, **state, options=self.options)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Dcp(Script):
    saved: Callable[[nn.Module], nn.Module] = lambda model: model
    is_flat: bool = False

    def resume_and_train(self, job: Job, folder: Path, steps: int) -> list[torch.Tensor]:
        options = StateDictOptions(strict=self.strict, flatten_optimizer_state_dict=self.is_flat)
        averages = Averages(job.model)
        state = {"app": AppState(self.saved(job.model), job.sgd, options), **averages.modules}
        if folder.exists():
            planner = dcp.DefaultLoadPlanner(allow_partial_load=not self.strict)
            dcp.load(state, checkpoint_id=folder, planner=planner)
            shutil.rmtree(folder)
            steps -= STOPPED_AT
        job.train(steps, averages.update)
        dcp.save(state, checkpoint_id=folder)
        return averages.module_tensors()


class WithCheckpointer(Script):
    def resume_and_train(self, job: Job, folder: Path, steps: int) -> list[torch.Tensor]:
        averages = Averages(job.model)
        for name, module in averages.modules.items():
            job.manager.register(name, module)
        by_name = averages.by_name
        job.manager.register_state_dict_fn("by_name", by_name.update, by_name.copy)
        es.Checkpointer(job.manager, folder)
        job.train(steps, averages.update)
        return [*averages.module_tensors(), *by_name.values()]


SCRIPTS = {
    "strict": TorchSave(),
    "not-strict": TorchSave(strict=False),
    "saves-the-wrapper": TorchSave(saved=lambda model: model, loaded=unwrap),
    "loads-the-wrapper": TorchSave(loaded=lambda model: model, strict=False),
    "nested": TorchSave(saved=lambda model: nn.ModuleDict({"generator": unwrap(model)})),
    "compiled-outside": TorchSave(saved=lambda model: compiled(unwrap(model))),
    "compiled-inside": TorchSave(net=lambda: compiled(plain_net())),
    "compiled-and-unwrapped": TorchSave(net=lambda: compiled(plain_net()), saved=unwrap_compiled),
    "child-named-module": TorchSave(net=HasChildNamedModule, strict=False),
    "dcp": Dcp(),
    "dcp-not-strict": Dcp(strict=False),
    "dcp-flat-optimizer": Dcp(is_flat=True),
    "dcp-without-momentum": Dcp(momentum=0.0),
    "dcp-nested": Dcp(saved=lambda model: nn.ModuleDict({"generator": model})),
    "dcp-compiled": Dcp(saved=compiled),
    "dcp-child-named-module": Dcp(net=HasChildNamedModule),
    "checkpointer": WithCheckpointer(),
}


def main() -> None:
    archive = Path(sys.argv[1]).absolute()
    with tempfile.TemporaryDirectory() as folder:
        # torch notes a checkpoint's path in it, so the paths are relative.
        os.chdir(folder)
        for name, script in SCRIPTS.items():
            script.run(Path("stopped", name), STOPPED_AT)
        shutil.make_archive(str(archive.with_suffix("")), "zip", "stopped")


if __name__ == "__main__":
    main()
