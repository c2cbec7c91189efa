"""What the user expects of one stage, without any of the product's branches or marks.

*Weights* are a tuple with one entry for each step: the experiment that has made it. So one
checkpoint has led to another if its weights begin the other's.
"""

import re
from typing import NamedTuple

from everstep.core.memory.parts import CheckpointKind
from everstep.storage import names
from everstep.storage.locations import stage_path
from tests.memory.model.job import KEEP_EVERY, ROOT


def leads_to(earlier, later):
    return later[: len(earlier)] == earlier


class Folder(NamedTuple):
    """A complete checkpoint in the bucket."""

    name: str
    # This is the name that Everstep has given it.
    own_name: str
    weights: tuple

    @property
    def is_final(self):
        return names.parse_folder_name(self.own_name).kind is CheckpointKind.FINAL

    @property
    def step(self):
        return len(self.weights)


class Stage:
    def __init__(self, bucket, name, stop):
        self._bucket = bucket
        self.name = name
        self.path = stage_path(ROOT, name)
        self.stop = stop
        # These are the furthest weights of the current training. Further steps are of `experiment`.
        self.line = ()
        self.experiment = 1
        # The weights of each checkpoint that was ever saved, by its own name.
        self.saved = {}
        # These were saved by an earlier release, which has recorded no branches.
        self.unrecorded = set()
        # A start need not use these, since the user has abandoned them at some time.
        self.abandoned = set()
        # This is the Folder that a rollback has chosen, until a start has loaded it.
        self.pending = None
        # A rollback has gone back to these folders, so a start uses them whatever their names.
        self.chosen = set()
        # The directory must always have these weights, unless the user deletes them.
        self.permanent = set()
        # For each experiment, the weights of the earlier stage from which it descends.
        self.bases = {}

    def weights_at(self, step):
        self.line += (self.experiment,) * (step - len(self.line))
        return self.line[:step]

    def folders(self):
        found = []
        for name, files in sorted((self._bucket.at(self.path) or {}).items()):
            if isinstance(files, dict) and names.RECORD in files and "damaged-" not in name:
                part = next(it for key, it in files.items() if key.startswith("rank-0"))
                own_name = re.search(rb'"name": ?"([^/]*)', part)[1].decode()
                found.append(Folder(name, own_name, self.saved[own_name]))
        return found

    def usable(self):
        """Return the folders that a start is sure to use, the highest step last."""
        if self.pending is not None:
            return [self.pending]
        folders = (it for it in self.folders() if it.name not in self.abandoned)
        own = (it for it in folders if it.name == it.own_name or it.name in self.chosen)
        return sorted(own, key=lambda it: (it.step, it.is_final))

    def note_kept(self):
        """Remember the kept steps that are stored, and check that none has disappeared."""
        folders = self.folders()
        lost = self.permanent - {it.weights for it in folders}
        assert not lost, f"kept steps were deleted: {sorted(map(len, lost))}"
        kept = (it for it in folders if it.name not in self.unrecorded and it.name == it.own_name)
        self.permanent |= {it.weights for it in kept if it.step % KEEP_EVERY == 0}

    def abandon_after(self, chosen):
        for it in self.folders():
            is_earlier = it.step < chosen.step and leads_to(it.weights, chosen.weights)
            was_saved_before = _id(it) < _id(chosen)
            if it.name != chosen.name and not (is_earlier and was_saved_before):
                self.abandoned.add(it.name)

    def carry_out(self):
        """Note that the pending rollback has taken effect. Return the kept steps that it revives."""
        chosen, self.pending = self.pending, None
        is_undo = chosen.name in self.abandoned
        self.abandon_after(chosen)
        self.abandoned.discard(chosen.name)
        self.chosen.add(chosen.name)
        self.begin_experiment(chosen.weights)
        earlier = (it for it in self.folders() if leads_to(it.weights, chosen.weights[:-1]))
        recorded = (it for it in earlier if it.name == it.own_name not in self.unrecorded)
        return {it.step for it in recorded if is_undo and it.step % KEEP_EVERY == 0}

    def begin_experiment(self, weights):
        self.line = weights
        self.experiment += 1


def _id(folder):
    return names.parse_folder_name(folder.own_name)
