"""The parts of the Trainer's state that an in-memory checkpoint has besides the model and optimizer.

Each class gives one of them `state_dict()` and `load_state_dict()`.
"""

import glob
import json
import sys
from pathlib import Path
from typing import Any

import torch

from everstep.integrations.memory.steps import PREFIX, TrainerSteps
from everstep.memory.options import Rule

# These attributes of a trainer are saved, if its release has them.
_COUNTERS = (
    "current_flos",
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
)
_TRL_STATE = (
    *("_metrics", "_total_train_tokens", "_step", "_buffered_inputs"),
    *("entropy_coef", "_last_world_entropy", "_entropy_window_stats"),
)
# These fields of the TrainerState follow from this job's arguments and nodes.
INTERVALS = ("logging_steps", "eval_steps", "save_steps")
_OF_THIS_JOB = (
    *("max_steps", "num_train_epochs", *INTERVALS),
    *("train_batch_size", "is_local_process_zero", "is_world_process_zero"),
)
# The log's history has each rank's own timings.
PER_RANK = {
    f"{PREFIX}progress.state": Rule.FIRST,
    f"{PREFIX}progress.unlogged_loss": Rule.SUM,
    f"{PREFIX}progress.attributes.current_flos": Rule.SUM,
}


class Progress:
    """The TrainerState, and the counters that the Trainer keeps beside it."""

    def __init__(self, trainer: Any, steps: TrainerSteps) -> None:
        self._trainer = trainer
        self._steps = steps
        is_trl = any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__)
        self.names = (*_COUNTERS, *(_TRL_STATE if is_trl else ()))
        # TRL's BEMACallback has no state of its own, so its tensors are saved here.
        kind = getattr(sys.modules.get("trl.trainer.callbacks"), "BEMACallback", ())
        self.averaging = [it for it in trainer.callback_handler.callbacks if isinstance(it, kind)]
        # This is the Trainer's sum of the losses since it last logged them.
        self.unlogged_loss = torch.zeros((), device=trainer.args.device)

    def state_dict(self) -> dict[str, Any]:
        attributes = vars(self._trainer)
        fields = {
            key: it for key, it in vars(self._trainer.state).items() if key not in _OF_THIS_JOB
        }
        # As text, even a long history is a single value.
        fields["log_history"] = json.dumps(fields["log_history"], default=_as_json)
        return {
            "state": fields,
            "attributes": {name: attributes[name] for name in self.names if name in attributes},
            "unlogged_loss": self.unlogged_loss,
            "averages": self._averages(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        history = json.loads(state["state"]["log_history"])
        vars(self._trainer.state).update(state["state"], log_history=history)
        vars(self._trainer).update(state["attributes"])
        self.unlogged_loss = state["unlogged_loss"]
        # Releases before 0.11 have not stored these, and a job may add or remove the callback.
        averages = self._averages()
        for name in averages.keys() & state.get("averages", {}).keys():
            averages[name].copy_(state["averages"][name])
        self._locate_best()

    def _averages(self) -> dict[str, torch.Tensor]:
        return {
            f"{at}.{name}.{kind}": tensor.detach()
            for at, it in enumerate(self.averaging)
            for name, *own in zip(it.param_names, it.theta0_params, it.ema_params, strict=True)
            for kind, tensor in enumerate([*own, it.running_model.get_parameter(name)])
        }

    def _locate_best(self) -> None:
        """Correct the path of the loaded state's best checkpoint, or forget one that is gone."""
        files = self._steps.files
        state = self._trainer.state
        best = files.locate(state.best_model_checkpoint or "")
        state.best_model_checkpoint = best or None
        folder = Path(self._trainer.args.output_dir).resolve()
        is_own = Path(best).resolve().is_relative_to(folder)
        own_files = f"{glob.escape(str(folder))}/checkpoint-*" if is_own else ""
        if not self._steps.is_same_job and files.has_lost_best("", best, own_files=own_files):
            # With the lost score, none of this job's checkpoints might count as the best.
            vars(state).update(best_model_checkpoint=None, best_metric=None, best_global_step=None)


class Exported:
    """The state of a callback that is an ExportableState."""

    def __init__(self, callback: Any) -> None:
        self._callback = callback

    def state_dict(self) -> dict[str, Any]:
        state = self._callback.state()
        # The Trainer would pass the "args" to a new instance, but the script may hold this one.
        kept = {key: it for key, it in state.get("args", {}).items() if key in vars(self._callback)}
        return {**kept, **state.get("attributes", {})}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, value in state.items():
            setattr(self._callback, name, value)


def _as_json(value: Any) -> object:
    return value.tolist() if hasattr(value, "tolist") else str(value)
