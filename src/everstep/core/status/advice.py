"""Builds advice for the operator: a text with gaps for options such as `--lighthouse`.

The commands in such a text need these options to reach the lighthouse. But only the dashboard or
the terminal that shows the text knows their values. So an `Advice` is the text cut into pieces,
with a gap between any two. The code that shows it joins the pieces with the options:

    pieces   ("run `everstep restart 3 ", "` now")
    shown    run `everstep restart 3 --lighthouse node0:29400` now
"""

from collections.abc import Sequence

from everstep.core.commands import everstep_command, option_words, shell_command

Advice = tuple[str, ...]

# An agent reports "" in place of a command that is too long (`Launched.printable`).
UNPRINTABLE = "the command that started it, which is too long to print"


def advice(*parts: str | Sequence[str]) -> Advice:
    """Concatenate strings and other Advice. This keeps their gaps, and adds none.

    For example, `advice("a", ("b", "c"), "d")` is `("ab", "cd")`.
    """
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


def how_to_start_again(node_command: str | None = None) -> str:
    """Return the advice for a failed group of a job that has ended."""
    # The rendezvous stays closed for a minute (`closed_kept_s` in rendezvous_nodes.py).
    text = (
        "the job has ended. Fix the cause, and repeat the command on each node (after a minute, "
        "if the lighthouse is still running)"
    )
    if node_command is None:
        return text
    return f"{text}. On this node: {f'`{node_command}`' if node_command else UNPRINTABLE}"


def quoted(command: Sequence[str]) -> Advice:
    """Return the command that an agent has reported in backticks, or say why it is not shown."""
    return advice("`", command, "`") if any(command) else (UNPRINTABLE,)


def restart_command(job_id: str, group: str) -> Advice:
    """Return the command that restarts `group`. In a job without replica groups, `group` is ""."""
    return command_for_group("restart", job_id, group)


def command_for_group(verb: str, job_id: str, group: str) -> Advice:
    # The gap is usually at the end of the command. But a group's name that looks like an option has
    # to follow `--`, and the gap must then come before that.
    if group.startswith("-"):
        return f"{everstep_command(verb, job=job_id)} ", f" {shell_command('--', group)}"
    arguments = [group] if group else []
    return f"{everstep_command(verb, *arguments, job=job_id)} ", ""
