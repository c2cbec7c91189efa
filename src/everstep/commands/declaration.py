"""How a subcommand of `everstep` is declared, together with its options.

A subcommand is a function with the decorator `command`. It takes the parsed arguments, and prints
with `print_line`. cli.py lists the subcommands, and builds the argparse parser from them.
"""

import sys
from argparse import Namespace
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from everstep.errors import ConfigError
from everstep.settings import spelling

# The function of a command returns its exit code. None stands for 0.
CommandFunction = Callable[[Namespace], int | None]
# An option is the flags and the keyword arguments of argparse's `add_argument`.
Option = tuple[tuple[str, ...], dict[str, Any]]


class Command(NamedTuple):
    """A subcommand. Its function gives it its name, and that function's docstring is its help."""

    function: CommandFunction
    options: tuple[Option, ...]

    @property
    def name(self) -> str:
        # The function `help_` becomes the command `help`, and `force_lead` becomes `force-lead`.
        return self.function.__name__.rstrip("_").replace("_", "-")


def command(*options: Option) -> Callable[[CommandFunction], Command]:
    """Turn the decorated function into a Command.

    A new command must also be listed in COMMANDS and HEADINGS of cli.py.
    """
    return lambda function: Command(function, options)


def option(*flags: str, kind: spelling.Kind[Any] | None = None, **kwargs: Any) -> Option:
    """Declare an option for argparse. `kind` parses its value, and raises ConfigError if it is bad.

    The last of `flags` names the option in that error.
    """
    if kind is not None:
        kwargs["type"] = lambda text: kind.parse(text, flags[-1])
    return flags, kwargs


def seconds_option(flag: str, help_text: str) -> Option:
    """Declare a duration. `--join-timeout` is stored as `join_timeout_s`."""
    return option(
        flag,
        kind=spelling.SECONDS,
        metavar="SECONDS",
        dest=f"{flag.removeprefix('--').replace('-', '_')}_s",
        help=help_text,
    )


def nonempty_path(text: str) -> Path:
    """Read a path, and refuse an empty one.

    An empty path usually comes from a shell variable that is not set, and would mean the current
    folder.
    """
    if not spelling.unquoted(text):
        raise ConfigError(
            "an option for a file or directory is empty: specify a path, or remove the option"
        )
    return Path(spelling.PATH.parse(text, "an option for a file or directory"))


def print_line(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def aligned(rows: Sequence[Sequence[str]], to_right: Collection[str] = ()) -> Iterator[str]:
    """Yield the lines of a table. Its first row names the columns, and so does `to_right`."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    pads = [str.rjust if name in to_right else str.ljust for name in rows[0]]
    for row in rows:
        cells = zip(pads, row, widths, strict=True)
        yield "  ".join(pad(cell, width) for pad, cell, width in cells).rstrip()
