"""Summarizes the checkpoints of an es.Checkpointer. Their index is a pickle of torch's classes."""

from everstep.commands.checkpoints.progress import Progress
from everstep.commands.checkpoints.summaries import Summary, summarize_each
from everstep.core.url_logins import without_login
from everstep.replica_groups.checkpoints.export import SET_ASIDE, WholeCheckpoint, all_checkpoints
from everstep.replica_groups.checkpoints.files import DAMAGE_NOTE, Damaged
from everstep.replica_groups.checkpoints.finite import describe_nonfinite
from everstep.storage.stored_checkpoint import State


def summaries_in(location: str, verifying: Progress | None) -> list[Summary]:
    return summarize_each(_summarize, all_checkpoints(location), verifying)


def _summarize(whole: WholeCheckpoint, verifying: Progress | None) -> Summary:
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


def _state_of(whole: WholeCheckpoint) -> tuple[State, str]:
    standing = whole.checkpoint.standing
    if SET_ASIDE.fullmatch(whole.subfolder):
        return State.SET_ASIDE, ""
    if standing.is_marked_bad:
        return State.SET_ASIDE, "its weights may have differed between the groups"
    return State.COMPLETE, describe_nonfinite(standing.nonfinite) if standing.nonfinite else ""
