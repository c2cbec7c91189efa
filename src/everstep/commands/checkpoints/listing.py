"""Implements `everstep checkpoints`: find a directory's checkpoints, verify them, and print them."""

import json
import os
import posixpath
import time
from collections.abc import Callable

import msgspec

from everstep.commands.checkpoints.progress import Progress
from everstep.commands.declaration import print_line
from everstep.core.memory.parts import CheckpointKind, PartId
from everstep.core.status.explanation import one_line, size_text, span
from everstep.core.url_logins import without_login
from everstep.errors import ConfigError
from everstep.memory import export as of_memory
from everstep.replica_groups.checkpoints import export as of_replica_groups
from everstep.replica_groups.checkpoints.files import DAMAGE_NOTE, Damaged
from everstep.replica_groups.checkpoints.finite import describe_nonfinite
from everstep.storage.directory import Directory, nothing_at
from everstep.storage.files import DamagedFile
from everstep.storage.listing import CURRENT
from everstep.storage.locations import checked_location, is_url, stage_path
from everstep.storage.parallel import in_parallel
from everstep.storage.stored_checkpoint import State

_COLUMNS = ("step", "age", "size", "ranks", "state", "training", "objects", "folder")
_RIGHT_ALIGNED = ("step", "age", "size", "ranks")
# The table names this many objects. The JSON has all.
_OBJECTS_SHOWN_MAX = 4
_CHOSEN = (
    "after `everstep rollback`, the job's next start resumes from it. Only then does the column "
    "`state` change"
)


class SkipSummary(msgspec.Struct):
    """Data that a training has skipped. `step` is the one that was made with the following data."""

    step: int
    steps: int
    text: str


class Summary(msgspec.Struct, kw_only=True):
    """One checkpoint. The fields are the keys of `--json`, and None means unknown."""

    step: int | None
    url: str
    # This is "MemoryCheckpointer" or "Checkpointer".
    checkpointer: str
    stage: str = ""
    state: State
    # This is "current" for the training that the next start resumes, and otherwise "abandoned-1",
    # "abandoned-2" and so on. Only an es.MemoryCheckpointer records it.
    training: str | None = None
    # Why it is damaged or set aside, if that is known, or that a rollback has chosen it.
    reason: str = ""
    saved_at: float | None = None  # seconds since the epoch
    bytes: int
    ranks: int | None = None
    objects: list[str] = []
    # The skips that have led to it. Only an es.MemoryCheckpointer records them.
    skips: list[SkipSummary] = []
    # It was saved after the training loop.
    is_final: bool = False
    # It has the weights at a `break`, and serves only an export.
    is_at_break: bool = False
    # No job deletes it, because of `keep_every` or a rollback.
    is_kept: bool = False
    # All of its data has just been read, and has its checksums.
    is_verified: bool = False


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


def _each[WholeT](
    summarize: Callable[[WholeT, Progress | None], Summary],
    checkpoints: list[WholeT],
    verifying: Progress | None,
) -> list[Summary]:
    """A long job keeps hundreds, so look at several at once. But verify them one by one."""
    if verifying is not None:
        return [summarize(it, verifying) for it in checkpoints]
    return in_parallel(lambda it: summarize(it, None), checkpoints)


# ---- es.MemoryCheckpointer


def _of_memory(location: str, verifying: Progress | None) -> list[Summary]:
    root = Directory(location)
    stages = root.listing().stages
    if (itself := root.checkpoint("")) is not None:
        return [_summarize_memory(of_memory.WholeCheckpoint(root, itself), verifying)]
    summaries = []
    for stage in ["", *stages]:
        directory = Directory(stage_path(location, stage))
        listing = directory.listing()
        trainings = listing.training_names()
        found = [of_memory.WholeCheckpoint(directory, it) for it in listing.checkpoints]
        for whole, summary in zip(found, _each(_summarize_memory, found, verifying), strict=True):
            summary.stage = stage
            summary.training = trainings.get(whole.checkpoint.folder)
            summary.is_kept = listing.is_kept(whole.checkpoint)
            if whole.checkpoint == listing.rollback:
                summary.reason = summary.reason or _CHOSEN
            summaries.append(summary)
    return summaries


def _summarize_memory(whole: of_memory.WholeCheckpoint, verifying: Progress | None) -> Summary:
    checkpoint = whole.checkpoint
    summary = Summary(
        step=whole.step,
        url=without_login(whole.url),
        checkpointer="MemoryCheckpointer",
        state=checkpoint.state,
        reason=checkpoint.damage,
        bytes=whole.directory.size_of(checkpoint),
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
        file = whole.directory.open_part(checkpoint, part)
        file.verify()
        verifying.add(file.size)

    try:
        present = whole.directory.storage.names(checkpoint.folder)
        for path in map(checkpoint.path_of, checkpoint.parts()):
            if posixpath.basename(path) not in present:
                raise DamagedFile(f"{posixpath.basename(path)} is missing")
        summary.objects = list(whole.read_objects())
        if verifying is not None:
            verifying.activity = f"verifying step {whole.step:,}"
            in_parallel(verify, checkpoint.parts())
            summary.is_verified = True
    except DamagedFile as damage:
        # A running job deletes its old checkpoints, the record first. That is no damage.
        now = whole.directory.checkpoint(checkpoint.folder)
        is_deleted = now is None or now.state is State.INCOMPLETE
        summary.state = State.INCOMPLETE if is_deleted else State.DAMAGED
        summary.reason = "" if is_deleted else without_login(str(damage))
    return summary


# ---- es.Checkpointer


def _of_replica_groups(location: str, verifying: Progress | None) -> list[Summary]:
    return _each(_summarize_groups, of_replica_groups.all_checkpoints(location), verifying)


def _summarize_groups(
    whole: of_replica_groups.WholeCheckpoint, verifying: Progress | None
) -> Summary:
    checkpoint = whole.checkpoint
    summary = Summary(
        step=whole.step,
        url=without_login(whole.url),
        checkpointer="Checkpointer",
        state=State.INCOMPLETE,
        bytes=sum(checkpoint.size_by_file.values()),
    )
    if not checkpoint.was_completed:
        return summary
    try:
        checkpoint.check_sizes()
        summary.saved_at = checkpoint.proof.saved_at if checkpoint.proof else None
        summary.ranks = checkpoint.ranks
        summary.objects = list(whole.read_objects())
        summary.is_kept = checkpoint.standing.is_kept
        summary.state, summary.reason = _state_of(whole)
        if verifying is not None:
            verifying.activity = f"verifying {checkpoint.folder}"
            checkpoint.check(verifying.add)
            # The earliest releases stored no checksums.
            summary.is_verified = checkpoint.proof is not None
        elif checkpoint.is_noted_as_damaged:
            summary.state, summary.reason = State.DAMAGED, f"a job has left {DAMAGE_NOTE} there"
    except Damaged as damage:
        if checkpoint.listed_again().was_completed:
            summary.state, summary.reason = State.DAMAGED, str(damage)
        else:
            summary.state = State.INCOMPLETE
    return summary


def _state_of(whole: of_replica_groups.WholeCheckpoint) -> tuple[State, str]:
    standing = whole.checkpoint.standing
    if of_replica_groups.SET_ASIDE.fullmatch(whole.subfolder):
        return State.SET_ASIDE, ""
    if standing.is_marked_bad:
        return State.SET_ASIDE, "its weights may have differed between the groups"
    return State.COMPLETE, describe_nonfinite(standing.nonfinite) if standing.nonfinite else ""


# ---- the table


def _table(summaries: list[Summary], location: str) -> str:
    folders = [it.url.removeprefix(location).lstrip("/") or "." for it in summaries]
    cells = ((*_cells(it), at) for it, at in zip(summaries, folders, strict=True))
    rows = [_COLUMNS, *(tuple(map(one_line, row)) for row in cells)]
    if all(it.training in (None, CURRENT) for it in summaries):
        at = _COLUMNS.index("training")
        rows = [row[:at] + row[at + 1 :] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join(
            cell.rjust(width) if column in _RIGHT_ALIGNED else cell.ljust(width)
            for column, cell, width in zip(rows[0], row, widths, strict=True)
        ).rstrip()
        for row in rows
    ]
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
