"""Which optimizer each step is of: a group that joins begins an iteration of the script, so the others must, too.

A script that reduces something between its steps, such as a loss for its log after every tenth, has iterations of ten.
"""

from typing import Any

STEPS_KEPT = 512  # an iteration of half as many steps is recognised
STEPS_RECENT = 64  # when these have an order of their own, the script has changed it
BETWEEN = "-"  # no step: only the script's own reductions
BY_SCRIPT = "!"  # the script has voted by itself, and steps an optimizer that nobody knows
ANYBODYS = "?"  # a step of which nobody knows the optimizer: a GradScaler has skipped it


class Turns:
    """Of the optimizers of one script: a GAN's critic makes five steps, say, and then its maker one."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}  # of the optimizers; a character for each
        self._first = ANYBODYS  # whose step an iteration begins with
        self._taken = ""  # the last steps
        self._since = 0  # steps since an iteration began; a process begins one
        self._length = 0  # of an iteration; 0: not known

    def add(self, optimizer: str) -> str:
        """Returns its character. One that was made anew has that of the one before."""
        return self._names.setdefault(optimizer, chr(ord("A") + len(self._names)))

    def take(self, name: str) -> None:
        """The step at hand is this one's."""
        if self._since == 0:
            self._first = name
        self._taken = (self._taken + name)[-STEPS_KEPT:]
        self._since += 1
        self._length = self._find_length()
        if self._length and self._since % self._length == 0:
            begins_with = self._taken[-self._length]
            if self._first == ANYBODYS:
                self._first = begins_with
            elif begins_with not in (self._first, ANYBODYS):
                self._since -= 1  # the script has changed its order: look one step further

    def ends_iteration(self) -> bool:
        """The next step begins an iteration, as far as the steps so far tell."""
        if len(self._taken) == 1:
            return False  # many scripts reduce the loss after each step, for their log
        known = set(self._taken) - {ANYBODYS}
        if known == {BY_SCRIPT} or (len(self._names) < 2 and not known & {BY_SCRIPT, BETWEEN}):
            # zero_grad() may stand between two backward passes, of which the first has changed the weights for a while.
            return not self._taken.endswith(ANYBODYS)
        if len(known) < 2:
            return len(self._taken) == STEPS_KEPT
        return self._length > 0 and self._since % self._length == 0

    def _find_length(self) -> int:
        """The shortest row of steps that has come again and again, and twice at least."""
        known = self._taken.lstrip(ANYBODYS)
        for taken in (known, known[-STEPS_RECENT:]):
            for length in range(2, len(taken) // 2 + 1):
                if _are_alike(taken[length:], taken[:-length]):
                    return length
        return 0

    def state_dict(self) -> dict[str, object]:
        return {"taken": self._taken, "first": self._first, "since": self._since}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Of a group that is where this one is: between two iterations."""
        self._taken, self._first, self._since = state["taken"], state["first"], state["since"]
        self._length = self._find_length()


def _are_alike(one: str, other: str) -> bool:
    if one == other or ANYBODYS not in one + other:
        return one == other
    return all(a == b or ANYBODYS in (a, b) for a, b in zip(one, other, strict=True))
