"""Warns when an edit of the script's optimizer settings, such as the learning rate, has no effect.

The job's settings replace the script's when it resumes from a checkpoint, and when a group fetches
the state from another. state/optimizer_settings.py says which settings count as edited.
"""

import logging
from collections.abc import Mapping, Sequence

from everstep.state.optimizer_settings import describe, overridden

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
