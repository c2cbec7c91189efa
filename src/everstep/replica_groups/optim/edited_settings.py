"""Applies the script's edited optimizer settings, such as the learning rate, or warns of them.

The job's settings replace the script's when it resumes from a checkpoint, and when a group fetches
the state from another. After a checkpoint, the edits apply as with in-memory checkpoints
(state/setting_edits.py). A running job keeps its settings, since its groups must agree.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

from everstep.state.optimizer_settings import describe, overridden, settings_of
from everstep.state.setting_edits import Length, SettingEdits, SettingsRecord

_OPTIMIZER = "optimizer"

log = logging.getLogger("everstep")


class EditedSettings:
    """The settings of an optimizer and its schedulers, in this script and at the job's start."""

    def __init__(self) -> None:
        self._script_settings: dict[str, str] = {}
        self._initial_job_settings: dict[str, str] = {}
        # This has the script's objects as it has built them, until its first step.
        self._edits: SettingEdits | None = None
        # This names the edits that have applied, with both values.
        self.applied = ""

    def record_script(self, optimizer: Optimizer, schedulers: Mapping[str, Any]) -> None:
        """Remember the script's own settings. Call this before any state is loaded."""
        # They also count as the job's initial settings, until `load_state_dict` replaces those.
        self._script_settings = self._initial_job_settings = settings_of(optimizer, schedulers)
        objects = {name.removesuffix(" 0"): it for name, it in schedulers.items()}
        objects[_OPTIMIZER] = optimizer
        self._edits = SettingEdits()
        self._edits.adopt(objects)

    def note_step(self) -> None:
        self._edits = None

    def apply(self, read_settings: Callable[[], Mapping[str, str]]) -> None:
        """Apply the edits to a loaded checkpoint. The argument returns the present settings.

        Raises StateMismatch if one cannot apply. The checkpoint must then be loaded again.
        """
        script, initial = self._script_settings, self._initial_job_settings
        if self._edits is None or not (script and initial):
            return
        loaded = read_settings()
        names = [it for it in overridden(script, initial, loaded) if it in initial]
        former = script | {name: initial[name] for name in names}
        # An optimizer's settings have no owner in their names.
        built = former | {f"{_OPTIMIZER}.{name}": value for name, value in former.items()}
        self._edits.complete_load(SettingsRecord(built=built, loaded_at=()), ())
        line = self._edits.apply(may_have_new_function=False, choose_length=_unless_shorter)
        self._edits.advance({})
        # An edit that has had no effect is still one at the next start.
        present = read_settings()
        unused = {it: initial[it] for it in names if present.get(it) == loaded[it]}
        self._initial_job_settings = script | unused
        if line:
            self.applied = line
            log.info("%s", line)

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
        unused = overridden(self._script_settings, self._initial_job_settings, current)
        if unused:
            log.warning(
                "these settings of the script are not used, because those of %s take precedence: "
                "%s. To change one, set it after manager.start_step(). If the script does that "
                "already, ignore this warning (`everstep help resume`)",
                "the checkpoint" if is_from_checkpoint else "the running job",
                describe(unused, self._script_settings, current, "the job"),
            )
            # The state may be loaded again, and one warning is enough.
            self._script_settings = {}


def _unless_shorter(length: Length) -> float:
    """A shorter length may follow from a larger batch, and the count would then be past it."""
    return length.built if length.built >= length.former else length.loaded
