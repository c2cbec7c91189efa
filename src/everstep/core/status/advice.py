"""Advice for the operator. Options such as `--lighthouse` are inserted into its commands later.

Only the web page or the terminal that shows the advice knows how its reader reaches the lighthouse.
So advice is a tuple of strings, which the code that shows it joins with the right options.
"""

from collections.abc import Sequence

from everstep.core.commands import everstep_command, option_words, shell_command

Advice = tuple[str, ...]


def advice(*parts: str | Sequence[str]) -> Advice:
    """Concatenate strings and other Advice, and keep the places where options will be inserted."""
    pieces = [""]
    for part in parts:
        first, *rest = [part] if isinstance(part, str) else part
        pieces[-1] += first
        pieces += rest
    return tuple(pieces)


def as_entries(pieces: Advice) -> dict[str, object]:
    """Return the advice as entries for a group's row in the job's summary.

    "next" is the whole text, with a placeholder for the lighthouse's address.
    "next_around_lighthouse" has the pieces, for code that inserts the real address between them.
    """
    return {
        "next": option_words(lighthouse="HOST:PORT").join(pieces),
        "next_around_lighthouse": pieces if len(pieces) > 1 else None,
    }


def restart_command(job_id: str, group: str) -> Advice:
    """Return the command that restarts `group`. In a job without replica groups, `group` is ""."""
    # The options go between the two returned strings. That is at the end of the command, unless the
    # group's name looks like an option, and so has to follow `--`.
    if group.startswith("-"):
        return f"{everstep_command('restart', job=job_id)} ", f" {shell_command('--', group)}"
    arguments = [group] if group else []
    return f"{everstep_command('restart', *arguments, job=job_id)} ", ""
