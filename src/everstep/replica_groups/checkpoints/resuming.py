"""Finds and reads the checkpoint from which an `es.Checkpointer` resumes a job that is starting.

That is the newest one that is undamaged on every rank, finite, and not marked as bad. Rank 0
proposes one after the other, and all ranks read each. A checkpoint that is skipped stays where it
is.

A checkpoint's `Standing` is what its folder tells without loading it: which weights are not finite
(None if that was not recorded), whether it was the folder's first checkpoint, and whether it is
*marked as bad*. That mark means that its weights may have differed between groups, or were rolled
back. If no checkpoint is finite, `best_of` takes the one with the fewest non-finite weights.
"""

import contextlib
import dataclasses
import itertools
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import msgspec

from everstep.core.commands import everstep_command
from everstep.errors import ConfigError, RecoveryFailed
from everstep.replica_groups.checkpoints import converted, files
from everstep.replica_groups.checkpoints.files import Damaged
from everstep.replica_groups.checkpoints.finite import describe_nonfinite, is_finite, weights_among
from everstep.replica_groups.checkpoints.ownership import subfolders_among
from everstep.replica_groups.checkpoints.plain_dcp import why_not_to_start
from everstep.replica_groups.checkpoints.reading import Checkpoint, Standing, best_of
from everstep.replica_groups.checkpoints.succession import subfolder_by_step
from everstep.replica_groups.engine.state.live_state import ENGINE_PART, JOINS_UNMARKED
from everstep.replica_groups.engine.state.registry import Registry
from everstep.state.layout import flatten
from everstep.storage.file_system import Storage
from everstep.torch_private.wrapper_prefix import adopt_current_names

# Each rank of a group passes a name and a value, and gets the values of all ranks.
AllGather = Callable[[str, bytes], list[bytes]]

_MARKED_BAD = "it may hold weights that were found to differ, or that were rolled back"

log = logging.getLogger("everstep")


@dataclasses.dataclass(frozen=True)
class Resumed:
    """The checkpoint from which the job resumes, and this rank's state as read from it."""

    step: int
    subfolder: str
    checkpoint: Checkpoint
    state: dict[str, object]


class _Proposal(msgspec.Struct, frozen=True):
    """Rank 0's message that names the next checkpoint for all ranks to read.

    If `step` is None, the job begins without a checkpoint, unless `error` says why it cannot.
    """

    step: int | None = None
    subfolder: str = ""
    # The checkpoint does not say whether it is finite, so the ranks have to look.
    needs_finite_check: bool = msgspec.field(default=False, name="is_unjudged")
    error: str = ""


class _Findings(msgspec.Struct, frozen=True):
    """What one rank has found in its part of a checkpoint."""

    damage: str = ""
    nonfinite: tuple[str, ...] = ()


def newest_step(storage: Storage) -> int | None:
    """Return the step of the newest checkpoint that is complete, without reading it."""
    return _first_complete(storage, subfolder_by_step(storage))


def _first_complete(storage: Storage, places: Mapping[int, str]) -> int | None:
    complete = (step for step in places if Checkpoint.at(storage, places[step], step).is_complete)
    return next(complete, None)


def resume(
    storage: Storage,
    rank: int,
    all_gather: AllGather,
    script_state: Mapping[str, object],
    registry: Registry,
    expected_step: int | None,
) -> Resumed | None:
    """Read this rank's state, or return None if the job begins without. All ranks call this.

    If `expected_step` is given, a checkpoint of that step or a later one must exist, or
    RecoveryFailed is raised. Raises ConfigError if the checkpoint does not fit `script_state`, or
    if all checkpoints are damaged.
    """
    choice = _Choice(storage, subfolder_by_step(storage), expected_step) if rank == 0 else None
    # No two calls of `all_gather` may use the same name, so the names are numbered.
    for tries in itertools.count():
        own_proposal = msgspec.msgpack.encode(choice.propose()) if choice else b""
        leaders = all_gather(f"step {tries}", own_proposal)[0]
        proposal = msgspec.msgpack.decode(leaders, type=_Proposal)
        if proposal.error:
            raise ConfigError(proposal.error)
        if proposal.step is None:
            break
        checkpoint = Checkpoint.at(storage, proposal.subfolder, proposal.step)
        weights = (
            weights_among(flatten(script_state)[1], registry) if proposal.needs_finite_check else ()
        )
        state, own = _load(checkpoint, rank, script_state, weights)
        gathered = all_gather(f"findings {tries}", msgspec.msgpack.encode(own))
        findings = [msgspec.msgpack.decode(each, type=_Findings) for each in gathered]
        if all(each == _Findings() for each in findings):
            if choice:
                choice.explain(proposal.step)
                # An earlier job may have marked this checkpoint as damaged. It has just been read
                # without an error, so somebody has repaired it.
                checkpoint.forget_damage()
            return Resumed(proposal.step, proposal.subfolder, checkpoint, state)
        # Free this state's memory before the next checkpoint is loaded.
        del state
        if choice:
            choice.note(proposal.step, findings)
    return None


def read_early(storage: Storage, rank: int, own: Mapping[str, object]) -> dict[str, object] | None:
    """Read the parts that `own` has from the best checkpoint, on this rank alone.

    Return None if there is no checkpoint, or if its script's loop has a marked start. That script
    gets the job's state before its loop computes anything.
    """
    places = subfolder_by_step(storage)
    damaged: set[int] = set()

    def standings() -> Iterator[tuple[int, Standing]]:
        for step in _candidates(storage, places, expected_step=None):
            if step not in damaged:
                with contextlib.suppress(Damaged):
                    yield step, Checkpoint.at(storage, places[step], step).standing

    while (step := best_of(standings())) is not None:
        checkpoint = Checkpoint.at(storage, places[step], step)
        try:
            engine_part: Any = checkpoint.load(rank, {}, only=[ENGINE_PART]).get(ENGINE_PART, {})
            return checkpoint.load(rank, own, only=own) if engine_part.get(JOINS_UNMARKED) else None
        except Damaged:
            # `resume` reports the damage, and takes the same older checkpoint.
            damaged.add(step)
    return None


class _Choice:
    """Chooses the checkpoint to try next, on rank 0, and remembers what the ranks found."""

    def __init__(
        self, storage: Storage, places: Mapping[int, str], expected_step: int | None
    ) -> None:
        self._storage = storage
        # The subfolder of each step, or "".
        self._places = places
        self._unseen = _candidates(storage, places, expected_step)
        # The checkpoints that were looked at and are not known to be damaged, the newest first.
        self._seen: dict[int, Standing] = {}
        self._damages: list[str] = []

    def propose(self) -> _Proposal:
        step = best_of(self._standings())
        if step is not None:
            return _Proposal(
                step, self._places[step], needs_finite_check=self._seen[step].nonfinite is None
            )
        if self._damages:
            return _Proposal(
                error=(
                    f"{self._damages[0]}, and no older checkpoint is intact. Restore one, or use "
                    "another directory to begin at step 0"
                )
            )
        # All that are left are marked as bad. The job begins anew only if it never had another one.
        if self._seen and not self._seen[oldest := min(self._seen)].is_first:
            return _Proposal(
                error=f"{self._url(oldest)} is the oldest checkpoint, but {_MARKED_BAD}. Restore an "
                f"older one, or accept this one: {self._command(oldest)}"
            )
        if not self._seen:
            return _Proposal(error=why_not_to_start(self._storage))
        self.explain(chosen=-1)
        return _Proposal()

    def note(self, step: int, findings: list[_Findings]) -> None:
        """Record the damage, or the non-finite weights, that the ranks found in a checkpoint."""
        if damage := next((each.damage for each in findings if each.damage), ""):
            del self._seen[step]
            self._note_damage(step, damage)
        else:
            paths = {path for each in findings for path in each.nonfinite}
            self._seen[step] = self._seen[step]._replace(nonfinite=tuple(paths))

    def explain(self, chosen: int) -> None:
        """Log why the job does not resume from the later checkpoints."""
        later = {step: standing for step, standing in self._seen.items() if step > chosen}
        for step, standing in later.items():
            why = (
                _MARKED_BAD
                if standing.is_marked_bad
                else describe_nonfinite(standing.nonfinite or ())
            )
            log.warning("%s is skipped: %s", self._url(step), why)
        if later:
            log.warning(
                "to resume from the newest checkpoint anyway: %s", self._command(max(later))
            )
        if nonfinite := self._seen.get(chosen, Standing()).nonfinite:
            text = "%s in %s, and the job resumes from it anyway"
            log.warning(text, describe_nonfinite(nonfinite), self._url(chosen))

    def _standings(self) -> Iterator[tuple[int, Standing]]:
        yield from self._seen.items()
        for step in self._unseen:
            try:
                self._seen[step] = Checkpoint.at(self._storage, self._places[step], step).standing
            except Damaged as damage:
                self._note_damage(step, str(damage))
                continue
            yield step, self._seen[step]

    def _note_damage(self, step: int, damage: str) -> None:
        self._damages.append(f"{self._url(step)} is damaged: {damage}")
        log.error("%s. It is left in place; trying the previous checkpoint", self._damages[-1])
        Checkpoint.at(self._storage, self._places[step], step).note_damage(damage)

    def _url(self, step: int) -> str:
        return self._storage.url_of(files.step_folder(self._places[step], step))

    def _command(self, step: int) -> str:
        return everstep_command("rollback", step, folder=self._storage.url_of(self._places[step]))


def _candidates(
    storage: Storage, places: Mapping[int, str], expected_step: int | None
) -> Iterator[int]:
    """Yield the steps of the checkpoints that were completed, the newest first."""
    # `was_completed` also holds for a checkpoint that has lost its `.metadata` file. Such a
    # checkpoint is tried too, so that it is reported as damaged and not skipped silently.
    steps = (step for step in places if Checkpoint.at(storage, places[step], step).was_completed)
    newest = next(steps, None)
    if expected_step is not None and (newest is None or newest < expected_step):
        raise RecoveryFailed(
            f"the job must resume at step {expected_step}, but {storage.url} has no checkpoint of "
            "that step. All replica groups must see the same directory. Restart this group"
        )
    if newest is not None:
        yield newest
        yield from steps


def _load(
    checkpoint: Checkpoint, rank: int, script_state: Mapping[str, object], weights: Collection[str]
) -> tuple[dict[str, object], _Findings]:
    """Read this rank's state, and look whether the tensors at the paths `weights` are finite."""
    try:
        state = checkpoint.load(rank, converted.parts_to_fit(checkpoint, rank, script_state))
    except Damaged as damage:
        return {}, _Findings(damage=str(damage).encode(errors="replace").decode())
    adopt_current_names(state, script_state)
    tensors = flatten(state)[1] if weights else {}
    nonfinite = (path for path, it in tensors.items() if path in weights and not is_finite(it))
    return state, _Findings(nonfinite=tuple(nonfinite))


def warn_of_later_checkpoints(storage: Storage, step: int) -> None:
    """Warn of checkpoints after `step` in the subfolders of other jobs.

    A running job saves into a subfolder if another job owns its folder (ownership.py).
    """
    for subfolder in subfolders_among(storage.list()):
        steps = files.steps_among(storage.list(subfolder))
        newest = _first_complete(storage, dict.fromkeys(steps, subfolder))
        if newest is not None and newest > step:
            log.warning(
                "%s has a checkpoint of step %d, from a job that shared this directory with "
                "another. To resume that job, give the Checkpointer that subdirectory",
                storage.url_of(subfolder),
                newest,
            )
