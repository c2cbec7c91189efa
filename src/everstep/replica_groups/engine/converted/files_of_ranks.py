"""Explains a FileNotFoundError in a script whose ranks each write a file of their own.

A rank that is down writes nothing. Its file is then missing when it rejoins and resumes, or when
another rank merges all files after a barrier.
"""

import os
import re
from collections.abc import Container

from everstep.monitor.script_end import SCRIPT_END
from everstep.replica_groups.engine.engine import Engine

# The file of one of the first few ranks that are there is evidence enough, in a job of any size.
RANKS_TRIED_MAX = 16

_ADVICE = (
    "%s is missing, but %s exists. If each rank writes such a file, rank %d has not written its "
    "own, because a rank that is down writes nothing. Make the script tolerate a missing file, or "
    "collect the ranks' values with dist.all_gather_object() and save them in one file (`everstep "
    "help converted-scripts`)"
)


def explain_missing_file(engine: Engine) -> None:
    """Warn if the script has ended for want of a file that has the number of an absent rank."""
    error = SCRIPT_END.error
    if not isinstance(error, FileNotFoundError) or not isinstance(
        error.filename, str | os.PathLike
    ):
        return
    path = os.fspath(error.filename)
    session = engine.participant.session
    ranks = engine.participant.numbers.job_ranks()
    group_size = engine.participant.ranks_per_group
    everyone = range(ranks.world_size)
    # Before its loop, a group that rejoins knows only of its own absence.
    down: Container[int] = [ranks.rank]
    if engine.participant.has_ever_begun:
        present = session.recovery.group_numbers
        down = {rank for rank in everyone if rank // group_size not in present}
    others = [rank for rank in everyone if rank not in down][:RANKS_TRIED_MAX]
    for number in re.finditer(r"\d+", path):
        if int(number[0]) not in down:
            continue
        # The script may pad its numbers with zeros.
        names = (str(rank).zfill(width) for rank in others for width in (1, len(number[0])))
        paths = (path[: number.start()] + name + path[number.end() :] for name in names)
        if existing := next(filter(os.path.exists, paths), None):
            session.runtime.log.warning(_ADVICE, path, existing, int(number[0]))
            return
