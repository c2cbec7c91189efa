"""Reads and loads the state of an optimizer that was passed to `es.MemoryCheckpointer`.

The state includes the parameters that no module saves, usually float32 master weights. The other
parameters are identified by their names in the modules, so a parameter group that the script has
added during the training can be added again.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from msgspec.structs import replace

from everstep.errors import StateMismatch
from everstep.state.contents import tags
from everstep.state.contents.differences import require_equal, shapes_in
from everstep.state.contents.in_place import overwrite
from everstep.state.contents.wrappers import own_names
from everstep.state.manifest import Tagged
from everstep.state.nested import map_tensors
from everstep.state.optimizers import (
    has_own_load,
    is_standard,
    is_zero_redundancy,
    load_optimizer,
    parameters_of,
)
from everstep.state.param_groups import TensorSettings, groups_of, settings_in, tensor_settings_in
from everstep.torch_private.modules import is_flattened, without_wrappers

Group = Sequence[tags.Parameter]


class OptimizerAdapter:
    def __init__(
        self,
        optimizer: Any,
        modules: Mapping[str, torch.nn.Module],
        *,
        given: TensorSettings | None = None,
        is_final: bool = True,
    ) -> None:
        """A resume may load several times, as in `memory.restore()` and again in the loop.

        Only the last load, which `is_final`, adds missing parameter groups. Before that, the script
        may add them itself. `given` has the tensors that were settings before the training.
        """
        self._optimizer = optimizer
        self._modules = modules
        self._given = given or TensorSettings(groups_of(optimizer))
        self._is_final = is_final

    @property
    def has_own_load(self) -> bool:
        return has_own_load(self._optimizer)

    def state(self) -> Tagged:
        optimizer = self._optimizer
        parameters = parameters_of(optimizer)
        shard = None
        if is_zero_redundancy(optimizer):
            settings = [settings_in(group) for group in optimizer.param_groups]
            inner = _with_copied_settings(optimizer.optim.state_dict())
            state = {"shard": inner, "groups": map_tensors(_copy_if_scalar, settings)}
            indices = {id(it): index for index, it in enumerate(parameters)}
            shard = tuple(indices[id(it)] for it in parameters_of(optimizer.optim))
        else:
            state = _with_copied_settings(optimizer.state_dict())
        groups = self._groups()
        is_flat = any(map(is_flattened, parameters))
        in_use = tuple(self._given.in_use(groups_of(optimizer)))
        tag = tags.OptimizerTag(type(unwrapped(optimizer)).__name__, groups, shard, is_flat, in_use)
        return Tagged(tag, {"state_dict": state, "parameters": self._unnamed(groups)})

    def load(self, saved: Tagged, path: str) -> None:
        optimizer = self._optimizer
        class_name = type(unwrapped(optimizer)).__name__
        require_equal({path: saved.tag.class_name}, {path: class_name})
        state = saved.content["state_dict"]
        numbers = self._match_groups(self._with_own_names(saved.tag.groups), path)
        starts = list(itertools.accumulate(map(len, saved.tag.groups), initial=0))
        indices = [index for it in numbers for index in range(starts[it], starts[it + 1])]

        for index, parameter in zip(indices, parameters_of(optimizer), strict=True):
            if (value := saved.content["parameters"].get(index)) is None:
                continue
            where = f"{path}.parameters.{index}"
            require_equal(shapes_in(value, where), shapes_in(parameter, where))
            if value.shape == parameter.shape:
                overwrite(parameter.detach(), value)

        if is_zero_redundancy(optimizer):
            # A scheduler changes the settings only in the outer optimizer.
            pairs = zip(state["shard"]["param_groups"], state["groups"], strict=True)
            state = state["shard"] | {"param_groups": [inner | outer for inner, outer in pairs]}
        if numbers != list(range(len(saved.tag.groups))):
            # The script has yet to add some of the saved groups. Load those that it has.
            if not is_standard(state):
                return
            state = _with_groups(state, numbers)
        groups = groups_of(optimizer)
        in_use = saved.tag.tensor_settings
        targets = self._given.targets(
            groups, tensor_settings_in(groups) if in_use is None else in_use
        )
        load_optimizer(optimizer, state, targets)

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
        if self._is_final:
            self._add_groups(saved, path)
        return _numbers_among(saved, self._groups(), path)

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
                    "that group before the loop, and no longer within it"
                )
            parameters: list[Any] = [
                by_name[it.module, it.name].requires_grad_(it.requires_grad) for it in group
            ]
            if "param_names" in optimizer.param_groups[0]:
                parameters = list(zip((it.name for it in group), parameters, strict=True))
            optimizer.add_param_group({"params": parameters})
            numbers.append(number)
        if numbers != sorted(numbers):
            if is_zero_redundancy(optimizer):
                raise StateMismatch(f"the parameter groups of {path} were added in another order")
            by_number = dict(zip(numbers, optimizer.param_groups, strict=True))
            optimizer.param_groups[:] = [by_number[number] for number in sorted(numbers)]


def unwrapped(optimizer: Any) -> Any:
    """Return the optimizer within wrappers such as those of accelerate and DeepSpeed."""
    inner = getattr(optimizer, "optimizer", None)
    return unwrapped(inner) if hasattr(inner, "step") and inner is not optimizer else optimizer


def _with_copied_settings(state: Any) -> Any:
    """Return the state dict with copies of the scalar tensors among its settings.

    A resume overwrites the state's tensors in place, but must not always overwrite these.
    """
    if not is_standard(state):
        return state
    groups = [it | map_tensors(_copy_if_scalar, settings_in(it)) for it in state["param_groups"]]
    return state | {"param_groups": groups}


def _copy_if_scalar(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().clone() if tensor.numel() == 1 else tensor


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
