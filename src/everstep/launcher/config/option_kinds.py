"""Parses the values of options that only `everstep run` has, such as the `2:4` of `--nnodes`.

The `Kind`s at the end of this file pair each parser with a description of what it accepts, and
option_table.py gives each option its Kind. The class Kind is in settings/spelling.py, along with
general Kinds such as COUNT and SECONDS.
"""

import collections
import itertools
import logging
import re
import shlex
import signal
from collections.abc import Mapping
from typing import Final, Literal

from everstep.settings import addresses, shell_commands, spelling
from everstep.settings.spelling import NO_BREAK_SPACE, OFF, Kind, ValueErrorWithHint

AUTO: Final = "auto"
NODES_MAX = 100_000
# In a mask of streams, stdout is 1 and stderr is 2.
STREAM_MASK_MAX = 3
# `--health-check false` runs this program, to try an exclusion. In a variable, or without quotes in
# a file, the word means "off".
ALWAYS_FAILS = "false"

# This matches a quoted text, a continued line, an escaped character or a comment, as in a shell.
# YAML may have folded a continued line's break into a space, which gives `--lr 1 \ --epochs 2`. So
# a lone backslash before an option counts as a continued line too.
SHELL_PARTS = re.compile(
    r"""'[^']*'|"(?:\\.|[^"\\])*"|"""
    r"(?P<continued>\\\n|(?<= )\\ (?= *-))|\\.|(?P<comment>(?<!\S)#.*)"
)
OPTION_NAME = r"--?[A-Za-z][\w.-]*"

log = logging.getLogger("everstep.launcher")


def _nodes(text: str) -> tuple[int, int]:
    lowest, _, highest = spelling.unquoted(text).partition(":")
    min_nodes = spelling.count(lowest)
    max_nodes = spelling.count(highest or lowest)
    if not 0 < min_nodes <= max_nodes <= NODES_MAX:
        raise ValueError(text)
    return min_nodes, max_nodes


def _count_or_auto(text: str) -> int | Literal["auto"]:
    return AUTO if spelling.word(text) == AUTO else spelling.count(text)


def _ranks(text: str) -> frozenset[int] | None:
    return frozenset(map(spelling.count, spelling.items(text))) or None


def _streams(text: str) -> Mapping[int, int]:
    """Parse `--tee` or `--redirects` into a defaultdict from local rank to a mask of streams."""
    if ":" in text:
        return _streams_by_rank(spelling.pairs(text, ":"))
    mask = _stream_mask(text)
    # One mask applies to all ranks. It is also stored for rank 0, or else `values()` would be
    # empty, and worker_logs.py would conclude that no logs are wanted.
    return collections.defaultdict(lambda: mask, {0: mask})


def _streams_by_rank(table: Mapping[str, str]) -> Mapping[int, int]:
    by_rank = {spelling.count(rank): _stream_mask(mask) for rank, mask in table.items()}
    return collections.defaultdict(int, by_rank)


def _stream_mask(text: str) -> int:
    mask = spelling.count(text)
    if mask > STREAM_MASK_MAX:
        raise ValueError(text)
    return mask


def _signal(text: str) -> int:
    """Read a signal as `kill` does: SIGTERM, term or 15."""
    cleaned = spelling.unquoted(text).upper()
    if cleaned.isdecimal():
        return signal.Signals(int(cleaned))
    name = f"SIG{cleaned.removeprefix('SIG')}"
    if name not in signal.Signals.__members__:
        raise ValueError(text)
    return signal.Signals[name]


def _signals(text: str) -> tuple[int, ...]:
    found = tuple(dict.fromkeys(map(_signal, spelling.items(text))))
    if signal.SIGKILL in found or signal.SIGSTOP in found:
        raise ValueError(text)
    return found


def _settings(table: Mapping[str, str]) -> Mapping[str, str]:
    return {spelling.key(name): value for name, value in table.items()}


def _warning_about_settings(settings: Mapping[str, str]) -> str:
    for name, value in settings.items():
        if re.search(r"[\s;][\w-]+ *=", value):
            return f"all of {value!r} is the value of {name}. Put commas between the settings"
    return ""


def _sections(text: str) -> Mapping[str, float | None]:
    """Parse NAME:LIMIT pairs, the time limits of the script's sections."""
    # Refuse an item like `load:1:30`. It may mean 90 s for "load", or 30 s for "load:1".
    if clock := re.search(r"(?:^|,)([^,]+):(\d+):([0-5]\d)\s*(?:,|$)", spelling.unquoted(text)):
        name, first, second = clock.groups()
        raise ValueErrorWithHint(
            f"write {name}:{first}m{second}s, or {name}:{first}:{second}s if the section is "
            f"called {name}:{first}"
        )
    return _limits_by_section(spelling.pairs(text, ":"))


def _limits_by_section(table: Mapping[str, str]) -> Mapping[str, float | None]:
    return {name.strip(): spelling.limit(limit) for name, limit in table.items()}


def _warning_about_sections(limits: Mapping[str, float | None]) -> str:
    """Find a limit that has become part of a name. A section may have any name, even `load:1`."""
    for name, limit in limits.items():
        has_other_section = re.search(r"[:=]\s*(\d[\w.]*|null|none)[^\w.:]+\w", name, re.I)
        has_own_limit = limit is None and re.search(r"[\s:=]\d", name)
        has_stray_marks = re.search(r"^[-{\['\"]|[:=]$", name)
        if has_other_section or has_own_limit or has_stray_marks:
            return (
                f"{name!r} is treated as the name of one section. Write timeouts as "
                "NAME:SECONDS,NAME:SECONDS"
            )
    return ""


def _optional_host(text: str) -> str:
    return addresses.host(text) if spelling.unquoted(text) else ""


def _folder_or_url(text: str) -> str:
    """Parse a path, or a URL for fsspec."""
    cleaned = spelling.path(text)
    if re.match(r"\w+:/(?!/)", cleaned):
        # Each node would take this for a folder on its own disk.
        raise ValueErrorWithHint("a URL has two slashes after the colon")
    protocol, is_url, rest = cleaned.partition("://")
    if not is_url:
        return cleaned
    if protocol.lower() in ("http", "https", "memory"):
        raise ValueErrorWithHint(f"nodes cannot share files at {protocol}://")
    return f"{protocol.lower()}://{rest}"


def _health_check(text: str) -> str:
    """Parse `--health-check`: a command, or a word in its place.

    A word like "none" or "on" gives "": no command runs, but the agent still makes its own quick
    checks of the machine (node_health.py). A word like "off" gives OFF, which turns those off too.
    """
    if text == ALWAYS_FAILS:
        return text
    # An env file may leave a comment behind the word.
    cleaned = spelling.word(text.partition(" #")[0] if "\n" not in text.strip() else text)
    if cleaned in shell_commands.WORDS_FOR_OFF:
        return OFF
    if cleaned in (*shell_commands.WORDS_FOR_ON, *shell_commands.WORDS_FOR_UNSET, "quick"):
        return ""
    if re.match(r"https?://", cleaned):
        raise ValueErrorWithHint("to check a URL, write `curl --fail URL`")
    if re.fullmatch(r"[\d.]+ ?(s|m|min|h)?", cleaned):
        raise ValueErrorWithHint("it has no interval: it runs at the start and after each failure")
    program = cleaned.partition(" ")[0]
    if NO_BREAK_SPACE in program:
        # The shell would find no such program, and the node would be excluded from the job.
        raise ValueErrorWithHint("it has a no-break space; replace that with an ordinary space")
    # The shell needs the quotes of "$CHECK" if that path has a blank.
    is_quoted_variable = re.fullmatch(r'"\$\S+"', text) is not None
    return text if is_quoted_variable else shell_commands.command(text)


def _warning_about_health_check(command: str) -> str:
    if command == ALWAYS_FAILS:
        return "the program `false` excludes this node. To turn the checks off, write off"
    # Only warn: a node that lacks the program may lack a mount, and should be excluded.
    if command not in ("", OFF) and shell_commands.lacks_program(command):
        return "its first word is not a program on this machine. Give a command, on or off"
    return ""


def _split_at_commas(text: str) -> tuple[str, ...]:
    """Split a text at commas, as torchrun splits its filters. ",," stands for a literal comma."""
    if not text:
        return ()
    return tuple(item.replace("\0", ",") for item in text.replace(",,", "\0").split(","))


def _script_arguments(text: str) -> tuple[str, ...]:
    """Split one text into words as a shell would. Nothing in it is expanded."""
    if _is_list_with_commas(text):
        found = _split_at_commas(text)
        log.warning("training_script_args is split at its commas; write the list %s", list(found))
        return found
    # Remove line continuations and comments, the pattern's two named groups. Quoted and escaped
    # text is matched only so that nothing inside it is removed.
    kept = SHELL_PARTS.sub(lambda part: "" if part.lastgroup else part[0], text)
    words = shlex.shlex(kept, posix=True)
    words.whitespace_split = True
    words.whitespace += NO_BREAK_SPACE
    words.commenters = ""
    try:
        return tuple(words)
    except ValueError:
        raise ValueErrorWithHint(
            "a quote is not closed, or the text ends with a backslash"
        ) from None


def warn_of_script_arguments(arguments: tuple[str, ...], where: str, *, is_from_file: bool) -> None:
    """Warn of arguments that a shell would have split or expanded. The script gets them unchanged.

    The warnings omit the values, which may be secret.
    """
    for previous, argument in itertools.pairwise(("", *arguments)):
        # In `--compiler-flags "-O3 -g"`, somebody has typed the quotes on purpose.
        is_quoted_value = not is_from_file and re.fullmatch(OPTION_NAME, previous)
        joined = re.match(rf"({OPTION_NAME})(\s+\S|=\S*\s+--\w)", argument)
        if joined and not is_quoted_value:
            log.warning(
                "%s: the script gets `%s ...` as one argument. Make each word an item of the list",
                where,
                joined[1],
            )
        # Names in lower case are left to the agent, as ${local_rank} is, or to Hydra.
        variable = re.search(r"(?<!\$)\$[{(]?([A-Z][A-Z\d_]+)\b", argument)
        if variable and is_from_file:
            log.warning(
                "%s: the script gets $%s literally. To expand it, pass the script and its "
                "arguments on the command line",
                where,
                variable[1],
            )


def _is_list_with_commas(text: str) -> bool:
    """Return whether commas separate the arguments, as in `--lr,3e-4`."""
    if re.match(r"-[\w-]+,", text):
        return True
    is_one_plain_word = re.fullmatch(r"[^\s'\"]+", text) is not None
    # A text like `--betas=0.9,0.95` is a single argument.
    is_option_with_numbers = re.fullmatch(r"[^,]+=[-\d.e]+(,-?[\d.][-\d.e]*)+", text) is not None
    return "," in text and is_one_plain_word and not is_option_with_numbers


NODES = Kind(f"a number of nodes, or MIN:MAX, from 1 to {NODES_MAX}", _nodes)
COUNT_OR_AUTO = Kind("an integer, 0 or more, or auto", _count_or_auto)
RANKS = spelling.listed("local ranks: 0,1,2", _ranks)
STREAMS = Kind(
    "0 (none), 1 (stdout), 2 (stderr), 3 (both), or one of these for each local rank: 0:1,1:2",
    _streams,
    read_table=_streams_by_rank,
)
SIGNAL = Kind("a signal, such as SIGTERM", _signal)
SIGNALS = spelling.listed("signals that can be handled: SIGTERM,SIGUSR1", _signals)
SETTINGS = Kind(
    "KEY=VALUE,KEY=VALUE",
    lambda text: _settings(spelling.pairs(text, "=")),
    read_table=_settings,
    warning_for=_warning_about_settings,
)
SECTIONS = Kind(
    "a list, name:seconds,name:null",
    _sections,
    read_table=_limits_by_section,
    warning_for=_warning_about_sections,
)
LIGHTHOUSES = spelling.listed("HOST:PORT", spelling.unquoted)
OPTIONAL_HOST = Kind(addresses.HOST.expected, _optional_host)
FOLDER_OR_URL = Kind(
    "a directory, or a URL such as s3://bucket/path",
    _folder_or_url,
    warning_for=spelling.warning_about_path,
)
HEALTH_CHECK = Kind("a command, or off", _health_check, warning_for=_warning_about_health_check)
# Unlike other paths, the script may well be called `true`.
SCRIPT_PATH = Kind(spelling.PATH.expected, spelling.path)
FILTERS: Kind[tuple[str, ...]] = Kind("a list", _split_at_commas, read_list=tuple)
SCRIPT_ARGUMENTS: Kind[tuple[str, ...]] = Kind(
    "a list, or words as in a shell", _script_arguments, read_list=tuple
)
