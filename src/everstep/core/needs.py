"""The groups that a converted script's step waits for (rule T7 of docs/internals/protocol.md).

Only sums and averages may lack a rank. The lines after a step may need rank 0, for a save, or all
ranks, for a gather. The members enforce their Needs, and report them to the lighthouse.
"""

from collections.abc import Set

import msgspec

GROUP_ZERO = "0"


class Needs(msgspec.Struct, frozen=True):
    """What a quorum must have for the script's next optimizer step to commit."""

    groups: int = 1
    group_zero: bool = False
    # Why the script needs `groups` groups, for people.
    why: str = ""

    def lack_zero_in(self, names: Set[str]) -> bool:
        return self.group_zero and GROUP_ZERO not in names

    def are_met_by(self, names: Set[str]) -> bool:
        """Return whether the groups with these names are enough."""
        return len(names) >= self.groups and not self.lack_zero_in(names)

    def describe_wait(self, names: Set[str]) -> str:
        """Say whom the groups with these names wait for, and why."""
        if len(names) >= self.groups:
            return "the script needs group 0, because rank 0 logs and saves"
        absent = [str(number) for number in range(self.groups) if str(number) not in names]
        missing = self.groups - len(names)
        who = f"group {absent[0]}" if len(absent) == 1 else f"{missing} more of its groups"
        return f"the script needs {who}, because {self.why}"
