"""Advice for people, with commands in it that lack the options which lead to the lighthouse.

Only the page or the terminal that shows the advice knows those options. So advice travels in
pieces, and the options belong between each piece and the next.
"""

from collections.abc import Sequence

from everstep.core.commands import everstep_command, option_words, shell_command

Advice = tuple[str, ...]


def advice(*parts: str | Sequence[str]) -> Advice:
    """Put texts and pieces of other advice together."""
    pieces = [""]
    for part in parts:
        first, *rest = [part] if isinstance(part, str) else part
        pieces[-1] += first
        pieces += rest
    return tuple(pieces)


def as_entries(pieces: Advice) -> dict[str, object]:
    """Return the advice as a group's row in the summary has it."""
    return {
        "next": option_words(lighthouse="HOST:PORT").join(pieces),
        "next_around_lighthouse": pieces if len(pieces) > 1 else None,
    }


def restart_command(job_id: str, group: str) -> Advice:
    """Return the command that restarts this group, which is "" for a plain world."""
    if group.startswith("-"):
        return f"{everstep_command('restart', job=job_id)} ", f" {shell_command('--', group)}"
    return f"{everstep_command('restart', *filter(None, [group]), job=job_id)} ", ""
