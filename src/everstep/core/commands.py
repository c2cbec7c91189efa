"""Builds and quotes the commands that are printed for people to copy into a shell.

Use this module for any command that contains a name. Names of jobs, groups, nodes and files may
contain blanks, quotes and semicolons, or begin with a dash, and a command must mean the same after
it was pasted.
"""

import shlex
from collections.abc import Mapping


def shell_command(*words: object) -> str:
    """Return the line that makes a POSIX shell run exactly these words."""
    return shlex.join(str(word) for word in words)


def as_printable(line: str) -> str:
    r"""Return a line from `shell_command` in a form that can be printed between backticks.

    A backtick, a tab or any other unprintable character is within single quotes there. So the quotes
    are closed around its bytes in the `$'...'` notation of bash and zsh.

    >>> print(as_printable(shell_command("echo", "a\tb")))
    echo 'a'$'\t''b'
    """
    return "".join(
        char if char.isprintable() and char != "`" else f"'$'{_escaped(char)}''" for char in line
    )


def _escaped(char: str) -> str:
    # Python gives each byte of an argument that is not UTF-8 a surrogate.
    in_octal = "".join(f"\\{byte:03o}" for byte in char.encode(errors="surrogateescape"))
    return {"\t": r"\t", "\n": r"\n"}.get(char, in_octal)


def everstep_command(name: str, /, *arguments: object, **options: object) -> str:
    """Return the line for `everstep NAME` with these arguments and options.

    An option whose value is None, False or "" is omitted. True makes a flag without a value.

    >>> everstep_command("drain", 0, job="night run", token_file=None)
    "everstep drain 0 --job 'night run'"
    """
    flags = _options(options)
    words = [str(argument) for argument in arguments]
    if name == "run":
        # Whatever follows the script belongs to the script.
        return shell_command("everstep", name, *flags, *words)
    if any(word.startswith("-") for word in words):
        # After "--", an argument that begins with a dash is not parsed as an option.
        return shell_command("everstep", name, *flags, "--", *words)
    return shell_command("everstep", name, *words, *flags)


def option_words(**options: object) -> str:
    """Return just the quoted options, for people to append to a command."""
    return shell_command(*_options(options))


def _options(options: Mapping[str, object]) -> list[str]:
    return [word for name, value in options.items() for word in _option(name, value)]


def _option(name: str, value: object) -> list[str]:
    flag = f"--{name.replace('_', '-')}"
    if value is None or value is False or value == "":
        return []
    if value is True:
        return [flag]
    if str(value).startswith("-"):
        # As a separate argument, the value would be parsed as another option.
        return [f"{flag}={value}"]
    return [flag, str(value)]
