"""Chooses the length of a schedule while a trainer's adapter keeps the global batch.

The adapter changes the accumulation, and the script does not know that. So a length that the script
derives from its loader and its own accumulation is wrong by the ratio of the numbers of ranks.
"""

import math

from everstep.errors import StateMismatch
from everstep.state.setting_edits import Length

# Scripts round the number of steps in an epoch, so lengths follow a ratio only this closely.
TOLERANCE = 0.1

_AMBIGUOUS = (
    "the script has {}={:g} in place of {:g}, which does not follow from the number of ranks or the "
    "length of the training. It may be meant for the script's accumulation, which the adapter changes "
    "to keep the global batch. Change the accumulation in the script too, so that the length applies"
)


def adapted_length(length: Length, ranks_ratio: float, stop_ratio: float) -> float:
    """Return the value for an edited length. Raise StateMismatch if that cannot be known.

    `ranks_ratio` is the former number of ranks divided by the present one. `stop_ratio` is the length
    of the training divided by its former length.
    """

    def has_grown_by(ratio: float) -> bool:
        return math.isclose(length.built, length.former * ratio, rel_tol=TOLERANCE, abs_tol=1)

    if ranks_ratio != 1 and has_grown_by(ranks_ratio * stop_ratio):
        return length.loaded * stop_ratio
    if ranks_ratio != 1 and not has_grown_by(stop_ratio):
        raise StateMismatch(_AMBIGUOUS.format(length.name, length.built, length.former))
    # An earlier resize has kept the loaded length, if that differs from the former one.
    return length.built * length.loaded / length.former if length.former else length.built
