"""Reads and loads the state of an optimizer that was passed to `es.MemoryCheckpointer`.

The state includes the parameters that no module saves, usually float32 master weights. The other
parameters are identified by their names in the modules, so a parameter group that the script has
added during the training can be added again.
"""

import itertools
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch.optim import Optimizer

from everstep.errors import StateMismatch
from everstep.memory.contents import tags
from everstep.memory.contents.differences import OnDifference, refuse, require_equal, shapes_in
from everstep.memory.contents.in_place import overwrite
from everstep.memory.contents.wrappers import own_names
from everstep.state.manifest import Tagged
from everstep.torch_private.modules import is_flattened, without_wrappers
from everstep.torch_private.optimizer_steps import has_own_loader

Group = Sequence[tags.Parameter]


class OptimizerAdapter:
    def __init__(
        self,
        optimizer: Any,
        modules: Mapping[str, torch.nn.Module],
        *,
        is_final: bool = True,
        on_difference: OnDifference = refuse,
    ) -> None:
        """A resume may load several times, as in `memory.restore()` and again in the loop.

        Only the last load, which `is_final`, adds missing parameter groups. Before that, the script
        may add them itself.
        """
        self._optimizer = optimizer
        self._modules = modules
        self._is_final = is_final
        self._on_difference = on_difference

    def state(self) -> Tagged:
        optimizer = self._optimizer
        parameters = parameters_of(optimizer)
        shard = None
        if _is_zero(optimizer):
            settings = [_settings_of(group) for group in optimizer.param_groups]
            state = {"shard": optimizer.optim.state_dict(), "groups": settings}
            indices = {id(it): index for index, it in enumerate(parameters)}
            shard = tuple(indices[id(it)] for it in parameters_of(optimizer.optim))
        else:
            state = optimizer.state_dict()
        groups = self._groups()
        is_flat = any(map(is_flattened, parameters))
        tag = tags.OptimizerTag(type(unwrapped(optimizer)).__name__, groups, shard, is_flat)
        return Tagged(tag, {"state_dict": state, "parameters": self._unnamed(groups)})

    def load(self, saved: Tagged, path: str) -> None:
        optimizer = self._optimizer
        class_name = type(unwrapped(optimizer)).__name__
        require_equal({path: saved.tag.class_name}, {path: class_name}, self._on_difference)
        state = saved.content["state_dict"]
        numbers = self._match_groups(self._with_own_names(saved.tag.groups), path)
        starts = list(itertools.accumulate(map(len, saved.tag.groups), initial=0))
        indices = [index for it in numbers for index in range(starts[it], starts[it + 1])]

        for index, parameter in zip(indices, parameters_of(optimizer), strict=True):
            if (value := saved.content["parameters"].get(index)) is None:
                continue
            where = f"{path}.parameters.{index}"
            require_equal(shapes_in(value, where), shapes_in(parameter, where), self._on_difference)
            if value.shape == parameter.shape:
                overwrite(parameter.detach(), value)

        is_complete = numbers == list(range(len(saved.tag.groups)))
        if _is_zero(optimizer):
            _load(optimizer.optim, _with_groups(state["shard"], numbers))
            for group, number in zip(optimizer.param_groups, numbers, strict=True):
                group.update(state["groups"][number])
        elif is_complete:
            _load(optimizer, state)
        elif is_standard(state):
            # The script has yet to add some of the saved groups. Load those that it has.
            _load(optimizer, _with_groups(state, numbers))

    def _with_own_names(self, saved: Sequence[Group]) -> list[Group]:
        """Name the saved parameters as the script does, which may have added or removed a wrapper."""
        own = [name for name, _ in self._named()]
        renamed = {
            owner: own_names(
                [it.name for it in itertools.chain(*saved) if it.module == owner],
                [name for module, name in own if module == owner],
            )
            for owner in self._modules
        }
        return [
            [replace(it, name=renamed.get(it.module, {}).get(it.name, it.name)) for it in group]
            for group in saved
        ]

    def _match_groups(self, saved: Sequence[Group], path: str) -> list[int]:
        """Return the number that each of the optimizer's groups has in the checkpoint."""
        try:
            if self._is_final:
                self._add_groups(saved, path)
            return _numbers_among(saved, self._groups(), path)
        except StateMismatch as error:
            if list(map(len, saved)) != list(map(len, self._groups())):
                raise
            difference = str(error)
        # torch itself matches the parameters by their order.
        self._on_difference(difference)
        return list(range(len(saved)))

    def _named(self) -> list[tuple[tuple[str, str], torch.Tensor]]:
        """Return the modules' parameters, each with the name of its module and its own name."""
        return [
            ((owner, without_wrappers(name)), parameter)
            for owner, module in sorted(self._modules.items())
            for name, parameter in module.named_parameters()
        ]

    def _groups(self) -> tuple[tuple[tags.Parameter, ...], ...]:
        names = {id(parameter): name for name, parameter in self._named()}
        return tuple(
            tuple(
                tags.Parameter(*names.get(id(it), ("", "")), it.requires_grad)
                for it in group["params"]
            )
            for group in groups_of(self._optimizer)
        )

    def _unnamed(self, groups: Sequence[Group]) -> dict[int, torch.Tensor]:
        """Return the optimizer's parameters that belong to no passed module, by index."""
        pairs = zip(itertools.chain(*groups), parameters_of(self._optimizer), strict=True)
        return {index: it.detach() for index, (tag, it) in enumerate(pairs) if not tag.name}

    def _add_groups(self, saved: Sequence[Group], path: str) -> None:
        """Give the optimizer the saved groups, in their order."""
        optimizer = self._optimizer
        numbers = _numbers_among(saved, self._groups(), path)
        by_name = dict(self._named())
        for number in sorted(set(range(len(saved))) - set(numbers)):
            group = saved[number]
            if not by_name.keys() >= set(_names_of(group)):
                raise StateMismatch(
                    f"the script's {path} lacks parameter group {number} of the checkpoint. Add "
                    "that group before the loop, or pass the module that has its parameters"
                )
            parameters: list[Any] = [
                by_name[it.module, it.name].requires_grad_(it.requires_grad) for it in group
            ]
            if "param_names" in optimizer.param_groups[0]:
                parameters = list(zip((it.name for it in group), parameters, strict=True))
            optimizer.add_param_group({"params": parameters})
            numbers.append(number)
        if numbers != sorted(numbers):
            if _is_zero(optimizer):
                raise StateMismatch(f"the parameter groups of {path} were added in another order")
            by_number = dict(zip(numbers, optimizer.param_groups, strict=True))
            optimizer.param_groups[:] = [by_number[number] for number in sorted(numbers)]


def groups_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    # A class that only holds other optimizers may have skipped the constructor.
    return getattr(optimizer, "param_groups", [])


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in groups_of(optimizer) for parameter in group["params"]]


def unwrapped(optimizer: Any) -> Any:
    """Return the optimizer within wrappers such as those of accelerate and DeepSpeed."""
    inner = getattr(optimizer, "optimizer", None)
    return unwrapped(inner) if hasattr(inner, "step") and inner is not optimizer else optimizer


def is_standard(state: object) -> bool:
    """Return whether this has the form of torch's own `Optimizer.state_dict()`."""
    if not isinstance(state, dict) or not isinstance(state.get("state"), dict):
        return False
    groups = state.get("param_groups")
    return isinstance(groups, list) and all("params" in group for group in groups)


def _is_zero(optimizer: object) -> bool:
    """Recognize a ZeroRedundancyOptimizer, whose `state_dict()` needs all shards on one rank."""
    module = sys.modules.get("torch.distributed.optim")
    return module is not None and isinstance(optimizer, module.ZeroRedundancyOptimizer)


def _settings_of(group: dict[str, object]) -> dict[str, object]:
    return {key: value for key, value in group.items() if key != "params"}


def _names_of(group: Group) -> list[tuple[str, str]]:
    return [(it.module, it.name) for it in group]


def _numbers_among(saved: Sequence[Group], own: Sequence[Group], path: str) -> list[int]:
    """Return the number that each of the script's groups has in the checkpoint."""
    remaining = dict(enumerate(map(_names_of, saved)))
    numbers = []
    for position, names in enumerate(map(_names_of, own)):
        number = next((number for number, it in remaining.items() if it == names), None)
        if number is None:
            where = f"group {position} of {path}"
            require_equal(_by_place(remaining.get(position, []), where), _by_place(names, where))
            raise StateMismatch(f"the checkpoint has no {where}")
        del remaining[number]
        numbers.append(number)
    return numbers


def _by_place(names: Sequence[tuple[str, str]], where: str) -> dict[str, str]:
    return {
        f"parameter {index} in {where}": f"{module}.{name}" if name else "in no passed module"
        for index, (module, name) in enumerate(names)
    }


def _with_groups(state: dict[str, Any], numbers: Sequence[int]) -> dict[str, Any]:
    """Return a standard state dict with only these groups."""
    groups = state["param_groups"]
    dropped = {key for n, group in enumerate(groups) if n not in numbers for key in group["params"]}
    kept = {key: it for key, it in state["state"].items() if key not in dropped}
    return state | {"state": kept, "param_groups": [groups[number] for number in numbers]}


def _load(optimizer: Optimizer, state: Any) -> None:
    """Load a state dict, and keep the dtype and the device of each tensor.

    torch converts the state to those of its parameter. That would round float32 moments, and move
    offloaded ones to the GPU.
    """
    if not is_standard(state):
        optimizer.load_state_dict(state)
        return
    keys = [key for group in state["param_groups"] for key in group["params"]]
    unlike = [
        (parameter, key, name, value)
        for key, parameter in zip(keys, parameters_of(optimizer), strict=False)
        if isinstance(entries := state["state"].get(key), dict)
        for name, value in entries.items()
        if isinstance(value, torch.Tensor)
        if (value.dtype, value.device) != (parameter.dtype, parameter.device)
    ]
    if not has_own_loader(optimizer):
        # torch gets empty tensors instead, so that its copies take no memory.
        state = state | {"state": dict(state["state"])}
        for _, key, name, value in unlike:
            if value.numel() > 1:
                state["state"][key] = state["state"][key] | {name: torch.empty(0, device="cpu")}
    optimizer.load_state_dict(state)
    for parameter, _, name, value in unlike:
        if isinstance(optimizer.state[parameter].get(name), torch.Tensor):
            optimizer.state[parameter][name] = value
