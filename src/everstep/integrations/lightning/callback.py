"""A callback for Lightning's Trainer that lets the agent (`everstep run`) find hangs in `fit`.

Scripts import it from lightning/. It works with any strategy, and needs no replica groups.
"""

import contextlib
from typing import Any

from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.overrides import wrap_methods
from everstep.monitor.client import RankMonitorClient

# FaultToleranceCallback opens sections with these names.
SETUP = "setup"
STEP = "step"
VALIDATION = "validation"
CHECKPOINT = "checkpoint"

# Which package this base class comes from is known only at run time, so mypy cannot check it.
_Callback: Any = import_lightning("callbacks").Callback


class FaultToleranceCallback(_Callback):  # type: ignore[misc]  # untyped base
    """Detects hangs in `fit`: `Trainer(callbacks=[FaultToleranceCallback()])`.

    It divides `fit` into sections, and the rank monitor learns how long each may take: `setup`
    until the first batch, `step` around each batch, `validation` around each validation, and
    `checkpoint` around each save. With `calculate_timeouts`, the learned timeouts are saved in
    checkpoints.

    It can replace the callbacks of NVIDIA's resiliency extension, whose other arguments it accepts
    and ignores. Unlike them, it writes no file to mark that `fit` has ended: exit codes tell a
    launcher whether to start the job again.
    """

    def __init__(
        self, calculate_timeouts: bool = True, *, client: RankMonitorClient | None = None, **_: Any
    ) -> None:
        self._calculates_timeouts = calculate_timeouts
        self._client = RankMonitorClient() if client is None else client
        self._open_sections: list[str] = []
        self._undo = contextlib.ExitStack()

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:  # noqa: ARG002
        if stage != "fit":
            return
        self._client.init_workload_monitoring()
        self._start_section(SETUP)
        # Lightning has a hook before a checkpoint is written, but none after. So wrap the method.
        self._undo = wrap_methods(trainer, self._save_in_section, "save_checkpoint")

    def on_train_batch_start(self, *_: Any, **__: Any) -> None:
        self._end_section(SETUP)
        self._start_section(STEP)

    def on_train_batch_end(self, *_: Any, **__: Any) -> None:
        self._end_section(STEP)
        self._send_heartbeat()

    def on_validation_start(self, *_: Any, **__: Any) -> None:
        self._start_section(VALIDATION)

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        self._send_heartbeat()

    def on_validation_end(self, *_: Any, **__: Any) -> None:
        self._end_section(VALIDATION)

    def on_exception(self, *_: Any, **__: Any) -> None:
        self._finish()

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:  # noqa: ARG002
        if stage == "fit":
            self._finish()

    def state_dict(self) -> dict[str, Any]:
        return self._client.state_dict() if self._calculates_timeouts else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if self._calculates_timeouts and state_dict:
            self._client.load_state_dict(state_dict)

    # ---- sections, which exist only within `fit`

    def _save_in_section(self, save: Any, *args: Any, **kwargs: Any) -> Any:
        self._start_section(CHECKPOINT)
        try:
            return save(*args, **kwargs)
        finally:
            self._end_section(CHECKPOINT)

    def _start_section(self, name: str) -> None:
        if self._client.is_initialized and name not in self._open_sections:
            self._open_sections.append(name)
            self._client.start_section(name)

    def _end_section(self, name: str) -> None:
        if name in self._open_sections:
            self._open_sections.remove(name)
            self._client.end_section(name)

    def _send_heartbeat(self) -> None:
        if self._client.is_initialized:
            self._client.send_heartbeat()

    def _finish(self) -> None:
        """Stop watching. Lightning does not call a callback's `teardown` after an exception."""
        self._undo.close()
        self._open_sections.clear()
        self._client.shutdown_workload_monitoring()
