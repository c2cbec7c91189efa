"""Implements `everstep checkpoints`: find a directory's checkpoints, verify them, and print them."""

import functools
import json
import os
import posixpath
import re
import time

import msgspec

from everstep.commands.checkpoints.progress import Progress
from everstep.commands.checkpoints.summaries import SkipSummary, Summary, summarize_each
from everstep.commands.declaration import aligned, print_line
from everstep.core.memory.parts import CheckpointKind, PartId
from everstep.core.status.explanation import one_line, size_text, span
from everstep.core.url_logins import without_login
from everstep.errors import ConfigError
from everstep.memory.object_names import object_names
from everstep.storage.directory import Directory, nothing_at
from everstep.storage.files import DamagedFile
from everstep.storage.listing import CURRENT
from everstep.storage.locations import checked_location, is_url, stage_path
from everstep.storage.parallel import in_parallel
from everstep.storage.stored_checkpoint import State, StoredCheckpoint

_COLUMNS = ("step", "age", "size", "ranks", "state", "training", "objects", "folder")
_RIGHT_ALIGNED = ("step", "age", "size", "ranks")
# The table names this many objects. The JSON has all.
_OBJECTS_SHOWN_MAX = 4
# The directory of an es.Checkpointer, or one checkpoint in it, has such a name.
_OF_REPLICA_GROUPS = re.compile(r"step-\d+|set-aside-\d+|job-[0-9a-f]+|\.metadata")
_CHOSEN = (
    "after `everstep rollback`, the job's next start resumes from it. Only then does the column "
    "`state` change"
)


def show_checkpoints(directory: str, *, as_json: bool, verifies: bool) -> int:
    """Print the checkpoints, the highest step first, and return the exit code."""
    location = existing_location(directory)
    with Progress("verifying") as progress:
        verifying = progress if verifies else None
        summaries = _of_memory(location, verifying) + _of_replica_groups(location, verifying)
    summaries.sort(key=lambda it: (it.stage, -(it.step or 0)))
    shown = without_login(location)
    if as_json:
        print_line(json.dumps({"directory": shown, "checkpoints": msgspec.to_builtins(summaries)}))
    elif summaries:
        print_line(_table(summaries, shown))
    else:
        print_line(f"{shown} has no checkpoints")
    return int(verifies and any(it.state is State.DAMAGED for it in summaries))


def existing_location(directory: str) -> str:
    """Return a URL or an absolute path. Raise ConfigError if no such directory exists."""
    location = checked_location(directory)
    # A bucket has no empty directories, so a mistyped prefix is one without files.
    if is_url(location) and not Directory(location).storage.names():
        raise nothing_at(location)
    if not is_url(location) and not os.path.isdir(location):
        raise ConfigError(
            f"there is no directory {location}. Pass the one that the script's checkpointer was given"
        )
    return location


# ---- es.MemoryCheckpointer


def _of_memory(location: str, verifying: Progress | None) -> list[Summary]:
    root = Directory(location)
    stages = root.listing().stages
    if (itself := root.checkpoint("")) is not None:
        return [_summarize_memory(root, itself, verifying)]
    summaries = []
    for stage in ["", *stages]:
        directory = Directory(stage_path(location, stage))
        listing = directory.listing()
        trainings = listing.training_names()
        summarize = functools.partial(_summarize_memory, directory)
        found = summarize_each(summarize, listing.checkpoints, verifying)
        for checkpoint, summary in zip(listing.checkpoints, found, strict=True):
            summary.stage = stage
            summary.training = trainings.get(checkpoint.folder)
            summary.is_kept = listing.is_kept(checkpoint)
            if checkpoint == listing.rollback:
                summary.reason = summary.reason or _CHOSEN
            summaries.append(summary)
    return summaries


def _summarize_memory(
    directory: Directory, checkpoint: StoredCheckpoint, verifying: Progress | None
) -> Summary:
    summary = Summary(
        step=checkpoint.id.step,
        url=without_login(directory.storage.url_of(checkpoint.folder)),
        checkpointer="MemoryCheckpointer",
        state=checkpoint.state,
        reason=checkpoint.damage,
        bytes=directory.size_of(checkpoint),
        ranks=checkpoint.id.world_size,
        is_final=checkpoint.id.kind is CheckpointKind.FINAL,
        is_at_break=checkpoint.is_at_break,
    )
    if checkpoint.record is None:
        return summary
    summary.saved_at = checkpoint.record.saved_at
    summary.skips = [
        SkipSummary(it.step, it.steps, it.describe()) for it in checkpoint.record.skips
    ]

    def verify(part: PartId) -> None:
        assert verifying is not None
        file = directory.open_part(checkpoint, part)
        file.verify()
        verifying.add(file.size)

    try:
        present = directory.storage.names(checkpoint.folder)
        for path in map(checkpoint.path_of, checkpoint.parts()):
            if posixpath.basename(path) not in present:
                raise DamagedFile(f"{posixpath.basename(path)} is missing")
        summary.objects = object_names(directory.open_part(checkpoint, checkpoint.rank_part(0)))
        if verifying is not None:
            verifying.activity = f"verifying step {checkpoint.id.step:,}"
            in_parallel(verify, checkpoint.parts())
            summary.is_verified = True
    except DamagedFile as damage:
        # A running job deletes its old checkpoints, the record first. That is no damage.
        now = directory.checkpoint(checkpoint.folder)
        is_deleted = now is None or now.state is State.INCOMPLETE
        summary.state = State.INCOMPLETE if is_deleted else State.DAMAGED
        summary.reason = "" if is_deleted else without_login(str(damage))
    return summary


# ---- es.Checkpointer


def _of_replica_groups(location: str, verifying: Progress | None) -> list[Summary]:
    if not any(map(_OF_REPLICA_GROUPS.fullmatch, Directory(location).storage.names())):
        return []
    # This imports torch, which takes seconds.
    from everstep.commands.checkpoints.of_replica_groups import summaries_in

    return summaries_in(location, verifying)


# ---- the table


def _table(summaries: list[Summary], location: str) -> str:
    folders = [it.url.removeprefix(location).lstrip("/") or "." for it in summaries]
    cells = ((*_cells(it), at) for it, at in zip(summaries, folders, strict=True))
    rows = [_COLUMNS, *(tuple(map(one_line, row)) for row in cells)]
    if all(it.training in (None, CURRENT) for it in summaries):
        at = _COLUMNS.index("training")
        rows = [row[:at] + row[at + 1 :] for row in rows]
    lines = list(aligned(rows, _RIGHT_ALIGNED))
    reasons = [
        one_line(f"{at}: {it.reason}")
        for it, at in zip(summaries, folders, strict=True)
        if it.reason
    ]
    notes = reasons + _about_skips(summaries)
    return "\n".join(lines + ([""] if notes else []) + notes)


def _about_skips(summaries: list[Summary]) -> list[str]:
    """Return a line for each skip of the training that each stage's next start resumes."""
    lines = {
        one_line(f"{it.stage}: {skip.text}" if it.stage else skip.text): None
        for it in summaries
        if it.training in (None, CURRENT)
        for skip in it.skips
    }
    return list(lines)


def _cells(summary: Summary) -> tuple[str, ...]:
    flags = {
        "final": summary.is_final,
        "at break": summary.is_at_break,
        "kept": summary.is_kept,
        "verified": summary.is_verified,
    }
    if count := len(summary.skips):
        flags["1 skip" if count == 1 else f"{count} skips"] = True
    objects = ",".join(summary.objects[:_OBJECTS_SHOWN_MAX])
    if (more := len(summary.objects) - _OBJECTS_SHOWN_MAX) > 0:
        objects += f" and {more} more"
    return (
        "" if summary.step is None else str(summary.step),
        "" if summary.saved_at is None else span(time.time() - summary.saved_at),
        size_text(summary.bytes),
        "" if summary.ranks is None else str(summary.ranks),
        ", ".join([summary.state.value, *filter(flags.get, flags)]),
        summary.training or "",
        objects,
    )
