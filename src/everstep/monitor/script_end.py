"""Records how the script has ended, for the exit handlers that run after it.

Python shows an exit handler an uncaught exception, but not a SystemExit. So to a handler,
`sys.exit(1)` looks like a successful end. Only launcher/script.py, which runs the script, can tell
them apart.
"""

import sys
from collections.abc import Callable


class ScriptEnd:
    """Holds the exception, if any, with which this process's script has ended."""

    def __init__(self) -> None:
        # Whether the launcher has seen the end. Otherwise a SystemExit is missing from `error`.
        self.is_known = False
        self._error: BaseException | None = None
        # These get the exception while its traceback still keeps the script's variables alive.
        self.listeners: list[Callable[[BaseException | None], None]] = []

    def note(self, error: BaseException | None) -> None:
        for listener in self.listeners:
            listener(error)
        self.is_known = True
        # The traceback would keep the script's local variables alive, such as its open files and
        # its loader's workers. Python frees those of a SystemExit before the exit handlers run.
        if isinstance(error, SystemExit):
            bare = SystemExit.__new__(type(error))
            SystemExit.__init__(bare, error.code)
            bare.args = error.args
            vars(bare).update(vars(error))
            error = bare
        self._error = error

    @property
    def error(self) -> BaseException | None:
        """The exception that has ended the script, as far as that is known."""
        return self._error if self.is_known else getattr(sys, "last_value", None)


SCRIPT_END = ScriptEnd()
