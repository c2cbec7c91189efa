"""Finds the checkpoint that a user means by a step's number or by a folder's name."""

import posixpath
import re

from everstep.core.url_logins import without_login
from everstep.errors import ConfigError
from everstep.storage.directory import Directory
from everstep.storage.listing import Listing
from everstep.storage.locations import STAGE_PREFIX
from everstep.storage.stored_checkpoint import State, StoredCheckpoint

STEPS_SHOWN = 10

# An es.Checkpointer moves checkpoints to subfolders with this prefix.
_SET_ASIDE_PREFIX = "set-aside-"
# These are the ways in which Everstep prints a step.
_STEP = re.compile(r"(step[- ])?(?P<digits>[0-9]{1,18}|[0-9]{1,3}(,[0-9]{3}){1,5})")


def parse_step(name: str) -> int | None:
    """Return the number in `1000`, `1,000` or `step-1000`, or None for any other name."""
    found = _STEP.fullmatch(name.rstrip("/"))
    return None if found is None else int(found["digits"].replace(",", ""))


def required_step(name: str, url: str) -> int:
    """Return the step that `name` means in the directory `url` of an es.Checkpointer."""
    step = parse_step(name.removeprefix(f"{without_login(url).rstrip('/')}/"))
    if step is None:
        raise ConfigError(
            f"{name!r} is no step. Pass one that `everstep checkpoints` lists, such as 100"
        )
    return step


def split_set_aside(name: str) -> tuple[str, str]:
    """Split a name such as `set-aside-1/step-20`. The subfolder is "" if the name has none."""
    subfolder, _, rest = name.partition("/")
    return (subfolder, rest) if rest and name.startswith(_SET_ASIDE_PREFIX) else ("", name)


def is_relative_to_directory(name: str) -> bool:
    """Return whether a checkpoint is named as in the table of `everstep checkpoints`."""
    return "/" not in name.rstrip("/") or name.startswith((STAGE_PREFIX, _SET_ASIDE_PREFIX))


def split_path(name: str, location: str) -> tuple[str, str]:
    """Return the directory and the name of a checkpoint that is given with a path.

    `location` is the directory that the user has passed, or that the job has reported.
    """
    parent, folder = posixpath.split(name.rstrip("/"))
    if not parent:
        return location, name
    if not is_relative_to_directory(name):
        return parent, f"{folder}/"
    root, last = posixpath.split(location.rstrip("/"))
    return posixpath.join(root if last.startswith(STAGE_PREFIX) else location, parent), f"{folder}/"


def name_of(checkpoint: StoredCheckpoint) -> str:
    """Return the name by which `select` finds exactly this checkpoint."""
    return f"{checkpoint.folder}/" if checkpoint.folder.isdigit() else checkpoint.folder


def select(directory: Directory, listing: Listing, name: str) -> StoredCheckpoint:
    """Return the checkpoint with this folder or step. Raise ConfigError unless there is just one.

    A step means the current training's checkpoint, if that training has one.
    """
    complete = [it for it in listing.checkpoints if it.record]
    for checkpoint in () if name.isdigit() else listing.checkpoints:
        if checkpoint.folder == name.rstrip("/"):
            if checkpoint.record is None:
                why = checkpoint.damage or f"{directory.path}/{checkpoint.folder} is not complete"
                raise ConfigError(f"{why}. Choose another checkpoint")
            return checkpoint
    step = parse_step(name)
    if step is None:
        raise ConfigError(
            f"{directory.path} has no checkpoint {name!r}. Pass a step or a folder that "
            "`everstep checkpoints` lists"
        )
    matches = [it for it in complete if it.id.step == step]
    if not matches:
        if damage := [it.damage for it in listing.checkpoints if it.id.step == step and it.damage]:
            raise ConfigError(f"{damage[0]}. Choose another checkpoint")
        nearest = sorted({it.id.step for it in complete}, key=lambda it: abs(it - step))
        steps = ", ".join(map(str, sorted(nearest[:STEPS_SHOWN])))
        others = f"The nearest steps: {steps}" if steps else "It has none"
        raise ConfigError(f"{directory.path} has no complete checkpoint of step {step}. {others}")
    current = [it for it in matches if listing.is_current(it)]
    if not current and len({it.branch for it in matches}) > 1:
        raise ConfigError(
            f"several abandoned trainings in {directory.path} have step {step}. Pass the name of one: "
            f"{', '.join(map(name_of, matches))}"
        )
    # The listing has the latest of equal steps first.
    return min(
        current or matches,
        key=lambda it: (
            it != listing.rollback,
            it.is_at_break,
            it.state is State.SET_ASIDE,
            it.state is State.RENAMED,
        ),
    )
