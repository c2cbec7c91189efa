"""Copies this rank's state into its agent's memory, where it outlives the process.

The copy is made when the training ends, so that new workers can rerun the code after the loop if it
fails. If the job's work is not done in the end, the agent has the copy written as a checkpoint. The
agent imports no torch, so it runs `python -m everstep.replica_groups.engine.loop.final_state FOLDER FILE...` for that.

A *part* is one named entry of the state. The part "everstep" is the engine's own. `paths` holds two
of the agent's files: this rank's, and that of the node's first rank. If every rank has the whole
model, only the latter gets the modules and optimizers. The checkpoint on disk is made from the
files of the group's first `writers` ranks: one in that case, and all if the model is sharded.
"""

import functools
import logging
import runpy

from everstep.errors import first_line
from everstep.monitor import saves
from everstep.net.memory_file import free_memory_bytes
from everstep.replica_groups.engine.joining.held_state import KeptStart
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.ranks.rank_layout import RankLayout
from everstep.replica_groups.engine.state.kept_file import Box, Facts, KeptFile
from everstep.replica_groups.engine.state.live_state import LiveState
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
            self._write(_file_at(paths[0]), edits, is_first=paths[0] == paths[1])
        except Exception as error:
            # The script's own `state_dict` functions may raise anything, and its training is done.
            _clear(paths[0])
            self._participant.session.runtime.log.warning(_NOT_KEPT, first_line(error))
            return False
        return True

    def drop(self) -> None:
        """Free the copy, which this process or an earlier one may have made."""
        self._has_tried = False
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

    def _write(self, file: KeptFile, edits: dict[str, object], *, is_first: bool) -> None:
        """Write this rank's state to `file`.

        `is_first` says that no other rank of this node writes what all ranks have alike.
        """
        participant = self._participant
        with participant.session.runtime.timekeeper.section("checkpoint"), saves.not_a_hang():
            state = self._live_state.save()
            engines_part = state["everstep"]
            assert isinstance(engines_part, dict)
            engines_part |= edits
            rank, writers = participant.group_place()
            if self._rank_layout.copies_of_all() is not None:
                writers = 1
                if not is_first:
                    registry = self._live_state.registry
                    copied = {*registry.modules, *registry.optimizers, *registry.wrapped_optimizers}
                    state = {name: part for name, part in state.items() if name not in copied}
            snapshot = Snapshot.lend(state)
            _check_fits(snapshot.total_bytes * writers)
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
