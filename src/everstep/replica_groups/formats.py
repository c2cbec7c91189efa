"""The formats of the state_dicts that scripts store, each with its version.

A state stores its version under the key `everstep_format`. Releases 0.1.0 and 0.2.0 wrote no such
key: their formats count as 1 and 2, and differ only in which keys they have.

A key that is added to a format gets a default here. The version rises when an older release
would misread the state. `read` must then convert states of the older version.

The keys are explained where their values are kept: a sampler's in data/sampler_progress.py, and a
ShardedLoader's in data/shard_queue.py.
"""

import copy
import dataclasses
from collections.abc import Mapping
from typing import Any

from everstep import __version__
from everstep.errors import ConfigError
from everstep.torch_private.dcp_defaults import let_dcp_omit_keys

KEY = "everstep_format"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Format:
    """The version and keys of one kind of state."""

    # What errors call the object that has such a state, such as "a Manager".
    described_as: str
    version: int
    required: tuple[str, ...]
    defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict)

    def write(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the state with its version."""
        # A script may pass this state to `torch.distributed.checkpoint.load` to be filled. Make
        # that call accept an older checkpoint, which lacks some of the keys.
        let_dcp_omit_keys(marker_key=KEY)
        return {**state, KEY: self.version}

    def read(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the state with defaults for the keys that it lacks.

        Raises ConfigError if a newer release wrote it, or if it is not a state of this kind.
        """
        if not isinstance(state, Mapping):
            raise ConfigError(
                f"the state of {self.described_as} must be a dict, not a {type(state).__name__}: "
                "pass what its state_dict() has returned"
            )
        # Formats 1 and 2 have no version key. They are read alike, so 0 stands for both here.
        version = state.get(KEY, 0)
        if type(version) is not int or version > self.version:
            raise ConfigError(
                f"this state of {self.described_as} has format {version!r}, so a newer release "
                f"of Everstep wrote it; {__version__} reads formats up to {self.version}. Install "
                "that release"
            )
        missing = [key for key in self.required if key not in state]
        if missing:
            raise ConfigError(
                f"this is not the state of {self.described_as}: it lacks "
                f"{', '.join(map(repr, missing))}. Pass what its state_dict() has returned"
            )
        return copy.deepcopy(dict(self.defaults)) | dict(state)


MANAGER = Format(
    described_as="a Manager",
    version=3,
    required=("step",),
    # "time" has the totals behind the goodput, and "positions" the script's place in its loops.
    defaults={"batches_committed": 0, "time": None, "positions": ""},
)
SAMPLER = Format(
    described_as="a DistributedSampler",
    version=3,
    required=("seed", "cursor"),
    defaults={
        "holes": [],
        "contributors": [],
        "owed": 0,
        "length": None,
        "recent_sizes": [],
        "aside": [],
        "floor": 0,
        "skipped": [],
        "is_order_computed": False,
        "exact": "",
        "hardware": "",
    },
)
# A *computed* order gives each index on demand, without a shuffled list of the whole dataset.
# Release 0.3.0 would look for the position in such a list and repeat samples, so it must refuse.
SAMPLER_WITH_COMPUTED_ORDER = dataclasses.replace(SAMPLER, version=4)
SHARDED_LOADER = Format(
    described_as="a ShardedLoader",
    version=3,
    # If one of these were missing, samples would be skipped or repeated.
    required=("next", "begun", "readers", "history", "states"),
    defaults={
        "recent_sizes": [],
        "aside": [],
        "skipped": [],
        "waiting": [],
        "postponed": [],
        "ends": [],
        "lost_pieces": [],
    },
)
RNG = Format(
    described_as="an RngState",
    version=3,
    required=("torch", "python"),
    # The key "owner" names the rank that has saved the state. If it is None, any rank loads the
    # state as it is, and derives no new seed from it (rng_state.py).
    defaults={"owner": None},
)


def of_sampler(state: object) -> Format:
    """Return the format for this state of a DistributedSampler."""
    is_computed = isinstance(state, Mapping) and state.get("is_order_computed")
    return SAMPLER_WITH_COMPUTED_ORDER if is_computed else SAMPLER
