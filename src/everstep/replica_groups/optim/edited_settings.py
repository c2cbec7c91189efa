"""Warns when an edit of the script's optimizer settings, such as the learning rate, has no effect.

Suppose that a job begins with `lr=0.1`. The user changes that to 0.2, and resumes the job. The
checkpoint has the job's learning rate, which replaces the script's, so the edit has no effect. The
same happens to a group that fetches the state from another.

Comparing the script's value with the loaded one would give false warnings, since training may have
lowered 0.1 to 0.01 without any edit. So the job also stores the settings that it began with. A
setting counts as edited if the script's value differs from that initial one.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from everstep.replica_groups.optim.sendable_settings import as_builtin
from everstep.torch_private.schedulers import NOT_SETTINGS

SETTINGS_SHOWN_MAX = 4

log = logging.getLogger("everstep")


class EditedSettings:
    """The settings of an optimizer and its schedulers, in this script and at the job's start."""

    def __init__(self) -> None:
        self._script_settings: dict[str, str] = {}
        self._initial_job_settings: dict[str, str] = {}

    def record_script(self, settings: dict[str, str]) -> None:
        """Remember the script's own settings. Call this before any state is loaded."""
        # They also count as the job's initial settings, until `load_state_dict` replaces those.
        self._script_settings = self._initial_job_settings = settings

    def state_dict(self) -> list[tuple[str, str]]:
        return list(self._initial_job_settings.items())

    def load_state_dict(self, state: Sequence[tuple[str, str]]) -> None:
        self._initial_job_settings = dict(state)

    def warn_of_unused(self, current: Mapping[str, str], *, is_from_checkpoint: bool) -> None:
        """Warn of edited settings that the loaded state overrides with the values in `current`."""
        # State from an earlier release has no initial settings, so every setting counts as edited
        # and the warning may be false. We accept that risk at a resume, but not at a join.
        if not self._initial_job_settings and not is_from_checkpoint:
            return
        unused = []
        for name, value in self._script_settings.items():
            is_edited = value != self._initial_job_settings.get(name)
            is_overridden = name in current and value != current[name]
            if is_edited and is_overridden:
                unused.append(f"{name}={value} (the job has {current[name]})")
        if unused:
            # The state may be loaded again, and one warning is enough.
            self._script_settings = {}
            hidden = len(unused) - SETTINGS_SHOWN_MAX
            more = f" and {hidden} more" if hidden > 0 else ""
            log.warning(
                "these settings of the script are not used, because those of %s take precedence: "
                "%s%s. To change one, set it after manager.start_step(). If the script does that "
                "already, ignore this warning (`everstep help resume`)",
                "the checkpoint" if is_from_checkpoint else "the running job",
                ", ".join(unused[:SETTINGS_SHOWN_MAX]),
                more,
            )


def settings_of(optimizer: torch.optim.Optimizer, schedulers: Mapping[str, Any]) -> dict[str, str]:
    """Return the optimizer's and the schedulers' settings as text, by their names in the log."""
    settings: dict[str, str] = {}
    for number, group in enumerate(optimizer.param_groups):
        # Exclude the parameters, and the values that a scheduler changes. Schedulers add the key
        # "initial_lr" to the group, and those that cycle the momentum also add "max_momentum".
        excluded = {"params", "param_names"}
        if "initial_lr" in group:
            excluded.add("lr")
        if "max_momentum" in group:
            excluded |= {"momentum", "betas"}
        prefix = f"param_groups[{number}]." if number else ""
        for name in sorted(group.keys() - excluded):
            settings.update(flatten_setting(f"{prefix}{name}", group[name]))
    for name, scheduler in schedulers.items():
        # The schedulers have numbered names, such as "StepLR 0" and "StepLR 1". The log omits " 0".
        settings.update(flatten_setting(name.removesuffix(" 0"), scheduler.state_dict()))
    return settings


def flatten_setting(name: str, value: object) -> Iterator[tuple[str, str]]:
    """Flatten a value into (name, text) pairs. Objects such as functions are omitted."""
    value = as_builtin(value)
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, Mapping) and all(isinstance(key, str) for key in value):
        for key, item in value.items():
            if key not in NOT_SETTINGS:
                yield from flatten_setting(f"{name}.{key}", item)
    elif isinstance(value, Mapping):
        # These are the milestones of a MultiStepLR.
        yield from flatten_setting(name, list(value))
    elif isinstance(value, list | tuple) and all(map(_is_plain, value)):
        yield name, str([*value])
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from flatten_setting(f"{name}[{index}]", item)
    elif _is_plain(value):
        yield name, str(value)


def _is_plain(value: object) -> bool:
    return value is None or isinstance(value, int | float | str)
