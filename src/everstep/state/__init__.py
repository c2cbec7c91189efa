"""Describes, compares and loads a script's objects, for in-memory checkpoints and replica groups.

- The *manifest* describes a state without the bytes of its tensors (manifest.py).
- A *region* is the bytes of one tensor, or of several that share memory (layout.py).
- The regions are laid end to end and cut into *chunks*. A *piece* is what a chunk has of one
  region (chunk_plan.py).

objects.py reads and loads the state of the script's objects, and contents/ says what is stored for
each kind of object and value. found/ finds the script's variables that its loop changes.
optimizers.py loads an optimizer exactly, and param_groups.py keeps its parameter groups in place.
object_settings.py defines a setting, setting_edits.py applies edited ones after a load, and
schedules.py advances a new schedule to a saved count, with schedule_formulas.py.
seeker.py restores the one kind of state that cannot be copied: the position of a loader.
state_rule.py decides when a loader's `state_dict()` is trusted. generators.py saves and restores
random number generators, and random_state.py those of the process. inspection/ finds the objects
that a script has not registered.
chosen_seed.py tells whether the user has chosen a seed.
compared_int.py has an integer that reports the bound of a `while` loop.
datasets_shuffle.py resumes a shuffled Hugging Face stream, whose parts datasets_nodes.py finds.
stream_buffers.py puts that shuffle into the script's own stream, in the form of stream_shuffle.py.
whole_state.py has what both modes need to read the state of all ranks in one process.
"""

import torch

from everstep.settings.torch_version import check_torch

# Check torch's version first, before a module imports a name that an unsupported torch lacks.
check_torch(torch)
