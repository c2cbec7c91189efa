"""Copies this rank's state into its agent's memory, where it outlives the process.

The copy is made when the training ends, so that new workers can rerun the code after the loop if it
fails. If the job's work is not done in the end, the agent has the copy written as a checkpoint. The
agent imports no torch, so it runs `python -m everstep.replica_groups.engine.loop.final_state FOLDER FILE...` for that.

One group keeps the job's state. In a converted script, the ranks of the other groups keep the parts
that are their own, such as rank 0's best weights (state/rank_values.py).

A *part* is one named entry of the state. The part "everstep" is the engine's own. `paths` holds two
of the agent's files: this rank's, and that of the node's first rank. If every rank has the whole
model, only the latter gets the modules and optimizers. The checkpoint on disk is made from the
files of the group's first `writers` ranks: one in that case, and all if the model is sharded.
"""

import functools
import logging
import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

from everstep.errors import first_line
from everstep.monitor import agent_notes, saves
from everstep.net.memory_file import free_memory_bytes
from everstep.replica_groups.engine.joining.held_state import KeptStart
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.ranks.rank_layout import RankLayout
from everstep.replica_groups.engine.state.kept_file import Box, Facts, KeptFile
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.engine.state.registry import Part
from everstep.settings.worker_environment import final_state_paths
from everstep.state.layout import flatten
from everstep.state.sharded import Meshes, is_sharded, offsets_of
from everstep.state.snapshot import Snapshot

# The copy may take this share of the free host memory. The code after the loop may need some too.
FREE_MEMORY_SHARE = 0.5

_WRITER = "everstep.replica_groups.checkpoints.final"
_NOT_KEPT = (
    "the final state cannot be kept in host memory, so a failure after the loop would end the "
    "job: %s"
)
# A complete copy has the objects that only this rank has registered under this key of the engine's
# part. Other ranks and Checkpointers would refuse them as parts.
_OWN_PARTS = "own_parts"

log = logging.getLogger("everstep")


class FinalState:
    """Writes and reads the copy, for the Engine's lifetime. Only the training thread calls it."""

    def __init__(
        self, participant: Participant, live_state: LiveState, rank_layout: RankLayout
    ) -> None:
        self._participant = participant
        self._live_state = live_state
        self._rank_layout = rank_layout
        self._has_tried = False
        self._is_kept = False

    @property
    def has_agent(self) -> bool:
        """Whether an agent keeps the copy, and would rerun the code after the loop."""
        return final_state_paths() is not None

    def keep(self, edits: dict[str, object]) -> bool:
        """Copy the state, unless that was tried before. Return whether this call has done it.

        `edits` go into the engine's own part.
        """
        paths = final_state_paths()
        if paths is None or self._has_tried:
            return False
        self._has_tried = True
        try:
            self._write(_file_at(paths[0]), edits, _check_fits, is_first=paths[0] == paths[1])
        except Exception as error:
            # The script's own `state_dict` functions may raise anything, and its training is done.
            _clear(paths[0])
            self._participant.session.runtime.log.warning(_NOT_KEPT, first_line(error))
        else:
            self._is_kept = True
        return self._is_kept

    def keep_own_parts(self) -> None:
        """Copy the parts that belong to this rank, unless all of the state is kept here."""
        paths = final_state_paths()
        names = self._own_names()
        if paths is None or self._is_kept or not names:
            return
        participant = self._participant
        is_for_disk = participant.numbers.rank() == 0 and self._live_state.rank_values.has_own_state
        facts = Facts(
            step=participant.known_step(),
            history=participant.history(),
            rank=0,
            writers=int(is_for_disk),
            boxes={},
            own_parts=names,
            is_partial=True,
        )
        try:
            with participant.session.runtime.timekeeper.section("checkpoint"), saves.not_a_hang():
                snapshot = Snapshot.lend({name: dict(self._part(name).save()) for name in names})
                _check_fits(snapshot.total_bytes)
                _file_at(paths[0]).write(facts, snapshot)
        except Exception as error:
            # The script's own `state_dict` functions may raise anything, and its training is done.
            _clear(paths[0])
            participant.session.runtime.log.warning(_NOT_KEPT, first_line(error))

    def restore_own_parts(self) -> None:
        """Load this rank's own parts for a rerun."""
        paths = final_state_paths()
        facts = None if paths is None else _file_at(paths[0]).facts()
        if paths is None or facts is None:
            return
        state: dict[str, Any] = _file_at(paths[0]).read(lambda _, local: local)[0]
        state |= state.get("everstep", {}).get(_OWN_PARTS, {})
        for name in facts.own_parts:
            self._live_state.placement.load(self._part(name), state[name])

    def _own_names(self) -> tuple[str, ...]:
        # Only a converted script keeps torchrun's ranks, and so has state that belongs to one.
        if not self._live_state.registry.has_ranks:
            return ()
        is_rank_zero = self._participant.numbers.rank() == 0
        return tuple(self._live_state.rank_values.parts_of_rank(is_rank_zero=is_rank_zero))

    def _part(self, name: str) -> Part:
        registry = self._live_state.registry
        return registry.own_parts.get(name) or registry.parts[name]

    def preserve(self) -> None:
        """Ensure that the state outlives a job that ends before the script has saved it."""
        self.keep({})
        if self._is_kept or self._participant.group_place()[0] > 0:
            return
        folder = time.strftime("everstep-final-%Y%m%d-%H%M%S")
        with tempfile.NamedTemporaryFile(dir=".", prefix=".everstep-") as file:
            self._write(KeptFile(file.name), {}, lambda _: None, is_first=True)
            with saves.not_a_hang():
                command = [sys.executable, "-m", _WRITER, folder, file.name]
                done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
        if not agent_notes.leave_last_line(done.stdout.strip()):
            log.warning("%s", done.stdout.strip())

    def drop(self) -> None:
        """Free the copy, which this process or an earlier one may have made."""
        self._has_tried = False
        self._is_kept = False
        if (paths := final_state_paths()) is not None:
            _clear(paths[0])

    def start_from_copy(self) -> KeptStart:
        """Return how this rank begins a history with the copy of an earlier process."""
        paths = final_state_paths()
        assert paths is not None
        own, first = map(_file_at, paths)
        facts = own.facts()

        def read() -> dict[str, object]:
            make_sharded = Meshes(self._live_state.save()).build
            state, _ = own.read(make_sharded)
            if facts is not None and facts.rank >= facts.writers and own is not first:
                return first.read(make_sharded)[0] | state
            return state

        return KeptStart(0 if facts is None else facts.step, read)

    def _write(
        self,
        file: KeptFile,
        edits: dict[str, object],
        check_size: Callable[[int], None],
        *,
        is_first: bool,
    ) -> None:
        """Write this rank's state to `file`. `check_size` gets the bytes needed, and may raise.

        `is_first` says that no other rank of this node writes what all ranks have alike.
        """
        participant = self._participant
        with participant.session.runtime.timekeeper.section("checkpoint"), saves.not_a_hang():
            state = self._live_state.save()
            engines_part = state["everstep"]
            assert isinstance(engines_part, dict)
            engines_part |= edits
            if own_parts := self._live_state.registry.own_parts:
                engines_part[_OWN_PARTS] = {name: dict(it.save()) for name, it in own_parts.items()}
            rank, writers = participant.group_place()
            if self._rank_layout.copies_of_all() is not None:
                writers = 1
                if not is_first:
                    registry = self._live_state.registry
                    copied = {*registry.modules, *registry.optimizers, *registry.wrapped_optimizers}
                    state = {name: part for name, part in state.items() if name not in copied}
            snapshot = Snapshot.lend(state)
            check_size(snapshot.total_bytes * writers)
            boxes = {
                path: Box(tuple(tensor.shape), offsets_of(tensor))
                for path, tensor in flatten(state)[1].items()
                if is_sharded(tensor)
            }
            facts = Facts(
                step=participant.known_step(),
                history=participant.history(),
                rank=rank,
                writers=writers,
                boxes=boxes,
                own_parts=self._own_names(),
                resumed_epoch=participant.status.resumed_epoch,
            )
            file.write(facts, snapshot)


# A file remembers which of its bytes this process uses, so all its Managers share the object.
_file_at = functools.cache(KeptFile)


def _check_fits(needed: int) -> None:
    if needed > FREE_MEMORY_SHARE * (free := free_memory_bytes()):
        raise MemoryError(
            f"it needs {needed / 1000000000.0:.1f} GB, but only {free / 1000000000.0:.1f} GB are free"
        )


def _clear(path: str) -> None:
    try:
        _file_at(path).clear()
    except OSError as error:
        # A worker in a container of its own may not see the agent's files.
        log.debug("the agent's file for the final state is not accessible: %s", error)


if __name__ == "__main__":
    # The agents of all releases know the writer by this module's name.
    runpy.run_module(_WRITER, run_name="__main__")
