"""The progress of Hugging Face's Trainer, as a joining group gets it.

The progress is the Trainer's `TrainerState` and the state of its callbacks. replica_group.py
registers it with the Manager, beside the model, the optimizer and the sampler.

Its *totals* are `total_flos`, `num_input_tokens_seen` and the `num_tokens` of trl's trainers. A
trainer adds its own batches to them. Each step sums these additions over the groups. The job's
totals are kept in the TrainerState, so that joiners and checkpoints get them.
"""

import json
from collections.abc import Mapping
from typing import Any

# A joiner does not take these fields of the TrainerState over from another group.
LOCAL_STATE_FIELDS = ("is_local_process_zero", "is_world_process_zero")
# The totals have this key among the TrainerState's "stateful_callbacks".
TOTALS_KEY = "everstep.totals"
# trl's trainers count their `num_tokens` in this attribute.
_TRL_TOKENS = "_total_train_tokens"


def progress_of(trainer: Any) -> Mapping[str, object]:
    state = {
        name: value for name, value in vars(trainer.state).items() if name not in LOCAL_STATE_FIELDS
    }
    callbacks = {
        name: [callback.state() for callback in of_class]
        for name, of_class in _stateful_callbacks(trainer).items()
    }
    return {"state": json.dumps(state), "callbacks": json.dumps(callbacks)}


def load_progress(trainer: Any, state: dict[str, Any]) -> None:
    """Load `state`, which is what `progress_of` has returned in another group."""
    vars(trainer.state).update(json.loads(state["state"]))
    load_callbacks(trainer, json.loads(state["callbacks"]))


def load_callbacks(trainer: Any, states: Mapping[str, Any]) -> None:
    """Load the callbacks' states, in the form that a checkpoint has them: by the name of the class.

    The Trainer would make new callbacks. Here the existing callbacks are changed in place, since
    the script may hold them.
    """
    for name, of_class in _stateful_callbacks(trainer).items():
        saved = states.get(name, [])
        # For several callbacks of one class, the Trainer appends their states at each save.
        newest = saved[-len(of_class) :] if isinstance(saved, list) else [saved]
        for callback, state in zip(of_class, newest, strict=False):
            own_arguments = json.loads(json.dumps(callback.state().get("args")))
            if state.get("args") != own_arguments:
                vars(callback).update(vars(type(callback)(**state["args"])))
            for attribute, value in state.get("attributes", {}).items():
                setattr(callback, attribute, value)


def _stateful_callbacks(trainer: Any) -> dict[str, list[Any]]:
    """Return the callbacks whose state goes into a checkpoint, such as early stopping, by class."""
    by_class: dict[str, list[Any]] = {}
    for callback in trainer.callback_handler.callbacks:
        if hasattr(callback, "from_state"):
            by_class.setdefault(type(callback).__name__, []).append(callback)
    return by_class


class Totals:
    """Reads and sets one trainer's totals. The lists are in the order of `_read`."""

    def __init__(self, trainer: Any, *, is_sharded: bool) -> None:
        self._trainer = trainer
        # Under FSDP the trainer sums the tokens over the group's ranks, but not the operations.
        self._flos_factor = trainer.args.world_size if is_sharded else 1
        # The sums of the steps that a GradScaler has skipped. Their batches are not drawn again.
        self._skipped = [0.0, 0.0, 0.0]

    def added(self) -> list[float]:
        """Return what this process has added to the job's totals in the current step."""
        flos, *tokens = (now - job for now, job in zip(self._read(), self._of_job(), strict=True))
        return [flos * self._flos_factor, *tokens]

    def add(self, sums: list[float], *, is_skipped: bool) -> None:
        """Count the sums of all groups' `added`. Those of a skipped step count with the next."""
        sums = [new + old for new, old in zip(sums, self._skipped, strict=True)]
        self._skipped = sums if is_skipped else [0.0] * len(sums)
        if not is_skipped:
            totals = [total + more for total, more in zip(self._of_job(), sums, strict=True)]
            self._trainer.state.stateful_callbacks[TOTALS_KEY] = totals

    def show(self) -> None:
        """Replace the trainer's own counts by the job's totals."""
        trainer = self._trainer
        flos, input_tokens, trl_tokens = self._of_job()
        trainer.state.total_flos = flos
        trainer.current_flos = 0
        trainer.state.num_input_tokens_seen = int(input_tokens)
        if hasattr(trainer, _TRL_TOKENS):
            setattr(trainer, _TRL_TOKENS, int(trl_tokens))
            # trl has already copied its count to where it logs from.
            to_log = getattr(trainer, "_metrics", {}).get("train", {})
            if "num_tokens" in to_log:
                to_log["num_tokens"] = [int(trl_tokens)]

    def _of_job(self) -> list[float]:
        # A job that has no totals yet begins with the trainer's, which a checkpoint may have set.
        totals: list[float] = self._trainer.state.stateful_callbacks.setdefault(
            TOTALS_KEY, self._read()
        )
        return totals

    def _read(self) -> list[float]:
        trainer = self._trainer
        flos = trainer.state.total_flos + trainer.current_flos
        return [flos, trainer.state.num_input_tokens_seen, getattr(trainer, _TRL_TOKENS, 0)]
