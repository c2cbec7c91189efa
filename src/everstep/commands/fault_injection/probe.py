"""Writes down each step of a worker, and makes the worker fail or lag when it is told to.

This *probe* is the part of `everstep campaign` that runs inside the job. A `sitecustomize` module
loads it into every Python process, so the script needs no change. It *follows* the first torch
optimizer that makes a step: it records a digest of the weights before and after each step of that
optimizer, and ignores optimizers whose parameters have other shapes. It takes the loss from
`backward()`.

The campaign gives a worker an order by writing the file `orders/PID` in the run's folder. Its
text is one of these:

    hang           never return from the next `backward()`
    raise          raise an exception in the next `backward()`
    lag SECONDS    sleep in each `backward()`, for as long as the file exists
    nan            compute NaN in each `backward()`, until the worker's group is excluded
    spoil          make a sample of the next `backward()` give NaN, on whichever worker draws it
    keep           save the weights after each step, if the campaign has `--replay`
"""

import contextlib
import functools
import math
import os
import socket
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import xxhash

from everstep.commands.fault_injection.checker import snapshots
from everstep.commands.fault_injection.checker.exact import sketch_of
from everstep.commands.fault_injection.checker.records import (
    Abort,
    Batch,
    Step,
    WorkerRecord,
    line_of,
)
from everstep.commands.fault_injection.suspects import Suspects
from everstep.import_hooks import after_import

if TYPE_CHECKING:
    import torch

# The weights are saved once in this many steps. checker/replay.py repeats the job's steps in plain
# PyTorch, and compares its own weights with these.
SAVE_WEIGHTS_EVERY = 50
RUN_HIDDEN_SITECUSTOMIZE = """\
import importlib.machinery, os, sys
# This file hides any other of its name, so run that too.
later = sys.path[sys.path.index(os.path.dirname(__file__)) + 1 :]
if hidden := importlib.machinery.PathFinder.find_spec("sitecustomize", later):
    exec(hidden.loader.get_code("sitecustomize"), dict(__file__=hidden.origin))
"""
SITECUSTOMIZE = f"""\
from everstep.commands.fault_injection import probe

probe.install({{folder!r}}, keeps_weights={{keeps_weights}})
{RUN_HIDDEN_SITECUSTOMIZE}"""

_probe: Probe | None = None


def note_batch(indices: Iterable[Any], dataset_size: int) -> None:
    """Report the next batch's samples to `everstep campaign`. It has no effect elsewhere.

    Call it for each batch, before `backward()`. The indices go from 0 to `dataset_size - 1`.
    """
    if _probe is not None:
        _probe.note_batch([int(index) for index in indices], dataset_size)


class Vote(NamedTuple):
    """How the job has decided on a step. A worker learns this before its optimizer steps.

    The defaults describe a job without votes: one group, whose every step commits.
    """

    # The step's number, or None if the probe was not told it.
    number: int | None = None
    # How many groups contribute to the step.
    groups: int = 1
    is_committed: bool = True
    # False while the worker contributes nothing: it is catching up, or was evicted from the quorum.
    counts: bool = True


def note_vote(vote: Vote) -> None:
    """Tell a campaign how a step was decided.

    A script without Everstep's Manager may call this. With a Manager, the probe does it instead.
    """
    if _probe is not None:
        _probe.note_vote(vote)


def install(folder: str, *, keeps_weights: bool) -> None:
    """Make this process's probe. It hooks into torch and Everstep when they are imported."""
    global _probe
    _probe = Probe(Path(folder), keeps_weights)
    after_import("torch", _probe.watch_torch)
    after_import("everstep.replica_groups.engine.engine", _probe.watch_votes)
    after_import("everstep.replica_groups.engine.suspects.diagnosis", _probe.watch_blame)
    after_import("everstep.replica_groups.sampler", _probe.watch_samplers)


class Probe:
    """Records one process's batches and steps in `folder`, and carries out its orders.

    With `keeps_weights` it also saves the weights after some steps, for `--replay`.
    """

    def __init__(self, folder: Path, keeps_weights: bool) -> None:
        self._folder = folder
        self._keeps_weights = keeps_weights
        self._node = socket.gethostname()
        # The followed optimizer is recognised by the shapes of its parameters.
        self._followed_shapes: list[Any] = []
        # The weights before and after the latest optimizer step.
        self._digest_before = ""
        self._digest_after = ""
        # What is known so far of the current step.
        self._samples: list[int] = []
        self._has_run_backward = False
        self._loss: Any = None
        self._vote = Vote()
        # The `is_exact` of each of Everstep's samplers after the latest step, by the sampler's id.
        self._exact_samplers: dict[int, bool] = {}
        # This carries out "nan" and "spoil". It also collects, over all attempts at a step, which
        # samples the job has skipped or postponed, and whether this worker was made to compute NaN.
        self._suspects = Suspects(folder / "orders", self._node, self._write)

    def watch_torch(self, torch: Any) -> None:
        """Hook into `backward()`, and into the step of every optimizer."""
        from torch.optim import optimizer

        backward = torch.autograd.backward

        @functools.wraps(backward)
        def watched_backward(tensors: Any, *args: Any, **kwargs: Any) -> Any:
            order = self._read_order()
            self._obey(order)
            self._has_run_backward = True
            if isinstance(tensors, torch.Tensor) and tensors.numel() == 1:
                self._loss = tensors.detach()
            # Activation checkpointing calls this again within a pass, but with a list.
            if isinstance(tensors, torch.Tensor) and self._suspects.spoils_pass(order):
                tensors = tensors * math.nan
                if order == "spoil":
                    self._drop_order()
            return backward(tensors, *args, **kwargs)

        torch.autograd.backward = watched_backward
        optimizer.register_optimizer_step_pre_hook(lambda it, *_: self._before_step(it))
        optimizer.register_optimizer_step_post_hook(lambda it, *_: self._after_step(it))

    def watch_votes(self, engine: Any) -> None:
        """Wrap Everstep's `Engine.decide`, which votes on a step, to learn the vote's outcome."""
        decide = engine.Engine.decide

        @functools.wraps(decide)
        def watched_decide(instance: Any, objection: str = "", *args: Any, **kwargs: Any) -> Any:
            result = decide(instance, objection, *args, **kwargs)
            # An objection means that the script skips the update on purpose, as a GradScaler does.
            # That is not recorded as an aborted step.
            if not objection:
                counts = not result.ran_along and not result.is_left_out
                note_vote(Vote(result.step, result.participants, result.committed, counts))
            return result

        engine.Engine.decide = watched_decide

    def watch_samplers(self, sampler: Any) -> None:
        """Note after each step whether the job's result is still exact."""
        step_decided = sampler.DistributedSampler.step_decided

        @functools.wraps(step_decided)
        def watched_step_decided(instance: Any, decision: Any) -> None:
            step_decided(instance, decision)
            self._exact_samplers[id(instance)] = instance.is_exact

        sampler.DistributedSampler.step_decided = watched_step_decided

    def watch_blame(self, diagnosis: Any) -> None:
        """Record which samples the job skips, and whether it excludes this worker's group."""
        # The injected GPU fault ends when the group is excluded, even if this process survives.
        self._suspects.watch_inquiries(diagnosis, on_excluded=self._drop_order)

    def note_batch(self, indices: list[int], dataset_size: int) -> None:
        self._samples += indices
        self._suspects.note_batch(indices)
        at = time.monotonic()
        self._write(
            Batch(at, self._node, os.getpid(), self._digest_after, self._samples, dataset_size)
        )

    def note_vote(self, vote: Vote) -> None:
        self._vote = vote
        self._suspects.attempt_ended()
        if not vote.counts:
            # The others make this step, and record the samples that were skipped in it.
            self._suspects.step_ended()
        if not vote.is_committed:
            self._samples = []
            if vote.counts:
                self._write(Abort(time.monotonic(), self._node, os.getpid()))

    def _before_step(self, optimizer: torch.optim.Optimizer) -> None:
        if parameters := self._parameters_if_followed(optimizer):
            self._digest_before = _digest(parameters)

    def _after_step(self, optimizer: torch.optim.Optimizer) -> None:
        parameters = self._parameters_if_followed(optimizer)
        # Ignore a step without a backward pass. torch's checkpoint functions make such a step to
        # create an optimizer's state.
        if not parameters or not self._has_run_backward:
            return
        self._digest_after = _digest(parameters)
        is_sharded = any(hasattr(it, "to_local") for it in parameters)
        group_rank = int(os.environ.get("RANK", "0"))
        group_size = int(os.environ.get("WORLD_SIZE", "1"))
        step = Step(
            at=time.monotonic(),
            node=self._node,
            pid=os.getpid(),
            local_rank=int(os.environ.get("LOCAL_RANK", "0")),
            before=self._digest_before,
            after=self._digest_after,
            loss=None if self._loss is None else float(self._loss),
            samples=self._samples,
            counts=self._vote.counts,
            contributors=self._vote.groups * group_size,
            number=self._vote.number,
            part=group_rank if is_sharded else 0,
            skipped=self._suspects.skipped,
            has_set_aside=self._suspects.has_set_aside,
            is_ruined=self._suspects.has_spoilt and not _are_finite(parameters),
        )
        # An exact job is compared with an undisturbed run, within rounding errors. A digest cannot
        # do that, so also record a few sums of the weights, the *sketch*, and their precision.
        if step.counts and set(self._exact_samplers.values()) == {True}:
            trained = [_local_part(it) for it in parameters if it.is_floating_point()]
            step.sketch = sketch_of(trained)
            step.epsilon = _coarsest_precision(trained)
        self._write(step)
        # All workers should save at the same steps. If the step's number is unknown, the digest
        # stands in for it. The digest is equal on all workers, and on average one digest in
        # SAVE_WEIGHTS_EVERY passes the test below.
        number = step.number or int(step.after, 16)
        is_due = number % SAVE_WEIGHTS_EVERY == 0 or self._read_order() == "keep"
        if is_due and self._keeps_weights and step.counts and not is_sharded:
            self._save_snapshot(optimizer)
        self._samples = []
        self._has_run_backward = False
        self._loss = None
        self._suspects.step_ended()

    def _parameters_if_followed(self, optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
        """Return the optimizer's parameters if it is the one to follow, and otherwise none."""
        parameters = snapshots.parameters_of(optimizer)
        shapes = [it.shape for it in parameters]
        self._followed_shapes = self._followed_shapes or shapes
        # Only the beginning is compared, so the optimizer still matches after `add_param_group`.
        return parameters if shapes[: len(self._followed_shapes)] == self._followed_shapes else []

    def _save_snapshot(self, optimizer: torch.optim.Optimizer) -> None:
        """Write the weights and the optimizer's state, unless another worker does."""
        file = self._folder / "weights" / self._digest_after
        unfinished = file.with_suffix(".unfinished")
        if file.exists():
            return
        # The mode "x" fails if another worker is writing this file. The rename comes last, so the
        # optimizer's state is complete whenever `file` exists.
        with contextlib.suppress(FileExistsError), unfinished.open("xb") as stream:
            with file.with_suffix(snapshots.STATE_SUFFIX).open("wb") as state_stream:
                snapshots.write(state_stream, snapshots.state_of(optimizer))
            snapshots.write(stream, snapshots.parameters_of(optimizer))
            stream.flush()
            unfinished.rename(file)

    def _read_order(self) -> str:
        try:
            return self._order_file.read_text()
        except FileNotFoundError:
            return ""

    @property
    def _order_file(self) -> Path:
        return self._folder / "orders" / str(os.getpid())

    def _drop_order(self) -> None:
        """Delete the order's file, which tells the campaign that the worker has obeyed."""
        self._order_file.unlink(missing_ok=True)

    def _obey(self, order: str) -> None:
        match order.split():
            case ["hang"]:
                self._drop_order()
                threading.Event().wait()
            case ["raise"]:
                self._drop_order()
                raise RuntimeError("this exception is an injected fault")
            case ["lag", seconds]:
                time.sleep(float(seconds))

    def _write(self, record: WorkerRecord) -> None:
        with (self._folder / "steps" / f"{self._node}-{os.getpid()}.jsonl").open("ab") as file:
            file.write(line_of(record))


def _local_part(parameter: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a DTensor, and any other tensor as it is."""
    return parameter.to_local() if hasattr(parameter, "to_local") else parameter


def _coarsest_precision(parameters: list[torch.Tensor]) -> float:
    import torch

    return max(torch.finfo(it.dtype).eps for it in parameters)


def _are_finite(parameters: list[torch.Tensor]) -> bool:
    return all(_local_part(it).isfinite().all() for it in parameters)


def _digest(parameters: list[torch.Tensor]) -> str:
    """Return a digest of the weights. It changes if any single bit flips.

    Each tensor's bytes are read as integers and summed on the tensor's own device. Only the sums
    are hashed, so the weights need not be copied from a GPU.
    """
    import torch

    integer_by_size = {1: torch.int8, 2: torch.int16, 4: torch.int32}
    sums = []
    for local in map(_local_part, parameters):
        integer = integer_by_size.get(local.element_size(), torch.int64)
        bits = local.detach().flatten().view(integer)
        sums.append(int(bits.sum(dtype=bits.dtype)))
    return xxhash.xxh3_64_hexdigest(repr(sums).encode())
