"""Says which differences in a repeated step prove that a resume is wrong (checks/step_check.py).

This needs only the script's source, so it also works with `find_state=False`.
"""

import functools
from collections.abc import Iterable

from everstep.state.found.places import short_name
from everstep.state.found.record import Path
from everstep.state.found.rules import Names, Rules
from everstep.state.found.script import Script, Site


class Comparison:
    """Judges the variables of the module that has the loop."""

    def __init__(self, script: Script, rules: Rules, ignored: Names) -> None:
        self._script = script
        self._rules = rules
        self._ignored = ignored
        self.is_of_job = functools.cache(self._is_of_job)

    def integers(self, module: str) -> dict[str, int]:
        """Return the integers that this module's functions on the stack see, and those of `self`."""
        variables: dict[str, object] = {}
        for frame in self._script.frames():
            if frame.module == module:
                variables = frame.globals | variables | frame.variables()
        attributes = getattr(variables.get("self"), "__dict__", {})
        variables |= {f"self.{name}": value for name, value in attributes.items()}
        return {
            name: it for name, it in variables.items() if type(it) is int and it.bit_length() < 64
        }

    def _is_of_job(self, name: str) -> bool:
        """Return whether a resume leaves this variable as it is, on purpose."""
        is_clock = any(map(self._rules.is_clock, self._sites_of(name)))
        return is_clock or self._ignored.has((name,))

    def is_counter(self, name: str) -> bool:
        """Return whether the loop adds to this variable, and does not begin it anew in each step."""
        assignments = [it for site in self._sites_of(name) for it in self._rules.in_loop(site)]
        counting = {
            (it.context.functions, it.context.loops) for it in assignments if it.is_increment
        }
        others = {
            (it.context.functions, it.context.loops) for it in assignments if not it.is_increment
        }
        return bool(counting - others)

    def is_rate_of_job(self) -> bool:
        """Return whether the script computes a learning rate from an ignored name."""
        return any(map(self._ignored.has, self._rules.inputs_of_rate()))

    def is_rate_timed(self) -> bool:
        return self._rules.has_clock(self._rules.inputs_of_rate())

    def is_rate_computed_from(self, names: Iterable[str]) -> bool:
        return any(map(Names(names).has, self._rules.inputs_of_rate()))

    def times_of_rate(self, times: Iterable[Path]) -> list[str]:
        """Name those of these variables from which the script computes a learning rate."""
        inputs = {it[-1] for it in self._rules.inputs_of_rate()}
        return [short_name(it) for it in times if it[-1].rpartition(":")[2] in inputs]

    def _sites_of(self, name: str) -> set[Site]:
        chain = tuple(name.split("."))
        frames = self._script.frames()
        return {self._script.site_of(chain, it.code.co_filename, it.line) for it in frames}
