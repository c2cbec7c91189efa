"""Types a guide's commands at a test cluster, which the manual's own reader does not have."""

from collections.abc import Callable

from tests.commands.manual import guide
from tests.support.waiting import wait_until

DEADLINE_S = 240.0
LOOK_S = 2.0
# These commands only look, so a reader repeats them until the job has got that far.
LOOKS = ("head ", "grep ", "kubectl exec ", "kubectl logs ")


def type_commands(step: guide.Step, run: Callable[[str], str]) -> None:
    """Fail unless each command of the block prints what the page shows."""
    for command in step.commands:
        if command.text.startswith(LOOKS):
            wait_until(
                lambda command=command: _prints_what_is_shown(command, run),
                DEADLINE_S,
                what=command.text,
                every_s=LOOK_S,
            )
        else:
            assert _prints_what_is_shown(command, run), command.text


def _prints_what_is_shown(command: guide.Command, run: Callable[[str], str]) -> bool:
    try:
        output = run(command.text)
    except AssertionError as failure:
        print(failure)
        return False
    print(f"$ {command.text}\n{output}")
    # Each shown line needs a real line of its own, in the same order.
    lines = iter(output.splitlines())
    return all(any(map(guide.pattern_of(shown).search, lines)) for shown in command.shown if shown)
