"""Reads the commands that /bin/sh is to run: those of `--health-check` and `--notify`.

Any text is a command to a shell. So the words that people write for "on" and "off" must be told
from commands before the shell sees them.
"""

import os
import re
import shlex
import shutil

from everstep.settings import spelling

WORDS_FOR_ON = ("on", "true", "yes", "y", "1", "enable", "enabled", "auto", "default")
WORDS_FOR_OFF = (spelling.OFF, "false", "no", "n", "0", "disable", "disabled", "never", "skip")
WORDS_FOR_UNSET = ("", "none", "null", "nil", "undefined", "~")
# This maps each pair of typographic quotes to the straight pair that a shell understands.
_STRAIGHT_QUOTES = {"\u201c\u201d": '""', "\u2018\u2019": "''"}
# A command may begin with these words, although no program has their name.
_SHELL_WORD = re.compile(
    r"[.:]|case|cd|command|eval|exec|exit|export|for|hash|if|read|set|source|time|trap|type|ulimit"
    r"|umask|unset|until|while"
)
_SHELL_SYNTAX = re.compile(r"[$`(){}\[=;|&<>*?!]")


def command(text: str) -> str:
    """Return the shell command, without the quotes and carriage returns that an env file leaves.

    Quotes that the shell may need stay:

        "mail -s job me"          loses its quotes
        "/bin/df /scratch"        loses them, since /bin/df is a file
        "/opt/my tools/notify"    keeps them, since it may be one path
        "notify" "my job"         keeps them, since they are not one pair

    If the text begins and ends with typographic quotes, those count as straight ones.
    """
    trimmed = spelling.trimmed(text).replace("\r\n", "\n")
    ends = trimmed[:1] + trimmed[-1:]
    if ends in _STRAIGHT_QUOTES:
        trimmed = trimmed.translate(str.maketrans(ends, _STRAIGHT_QUOTES[ends]))
    unquoted = spelling.unquoted(trimmed)
    if unquoted == trimmed or os.path.isfile(unquoted):
        return trimmed
    has_one_pair_of_quotes = trimmed.count(trimmed[0]) == 2
    first_word = unquoted.partition(" ")[0]
    may_be_one_path = "/" in first_word and not os.path.isfile(os.path.expanduser(first_word))
    return unquoted if has_one_pair_of_quotes and not may_be_one_path else trimmed


def lacks_program(text: str) -> bool:
    """Return whether the command begins with a plain word that is not an installed program."""
    words = shlex.shlex(text, posix=True)
    words.whitespace_split = True
    try:
        program = words.get_token() or ""
        if _SHELL_WORD.fullmatch(program) or _SHELL_SYNTAX.search(program):
            return False
        return shutil.which(os.path.expanduser(program)) is None
    except ValueError:
        # The first word has a zero byte, or a quote that is never closed.
        return True
