"""Describes how a group was started, so that the lighthouse can show a command to restart it."""

import os
import re
import time

from everstep.core.commands import option_words, shell_command
from everstep.core.status.advice import Advice, advice
from everstep.core.status.node_news import Launched
from everstep.launcher.option_table import OPTIONS
from everstep.launcher.settings import JobSettings

# These options say where a node meets the others, and which groups it runs.
_PLACEMENT_OPTIONS = (
    "lighthouse",
    "token_file",
    "tls_ca",
    "rdzv_id",
    "rdzv_backend",
    "rdzv_endpoint",
    "standalone",
    "node_rank",
    "master_addr",
    "master_port",
    "replica_groups",
    "replica_group_id",
    "nproc_per_node",
    "config",
)
# If the name of a script's option matches this, its value is hidden.
_SECRET = re.compile(
    r"-*((.*[-_.])?((hf|hub|auth|access|api)[-_]token|secret|password|(api|secret)[-_]?key)|token)",
    re.IGNORECASE,
)
_STARTED_AT = time.time()


def launched(settings: JobSettings, group: str) -> Launched:
    """Describe how this node runs the group. `group` is "" for a job without replica groups."""
    if len(settings.replica_groups) > 1:
        words = _for_one_group(settings, group)
    else:
        words = (shell_command("everstep", "run", *_given_options(settings, without=())),)
    command = advice(shell_command("cd", os.getcwd()), " && ", words, " ", script_line(settings))
    return Launched(script=script_line(settings), command=command, started_at=_STARTED_AT)


def script_line(settings: JobSettings) -> str:
    """Return the script and its arguments, with SECRET in place of values that look secret."""
    # `settings.said` holds the parsed options and arguments of `everstep run`.
    words = [settings.said.script]
    for argument in settings.said.script_args:
        name, equals, _ = argument.partition("=")
        if words[-1].startswith("-") and _SECRET.fullmatch(words[-1]):
            words.append("SECRET")
        elif equals and _SECRET.fullmatch(name):
            words.append(f"{name}=SECRET")
        else:
            words.append(argument)
    return shell_command(*words)


def _for_one_group(settings: JobSettings, group: str) -> Advice:
    """Return the beginning of a command that starts only this one of the node's groups."""
    place = option_words(
        rdzv_id=settings.job_id,
        replica_group_id=group,
        nproc_per_node=settings.node.local_world_size,
        max_restarts="auto" if settings.has_automatic_restarts else None,
    )
    without = (
        (*_PLACEMENT_OPTIONS, "max_restarts")
        if settings.has_automatic_restarts
        else _PLACEMENT_OPTIONS
    )
    others = shell_command(*_given_options(settings, without))
    devices = ""
    if settings.devices:
        own = settings.devices[settings.replica_groups.index(group)]
        devices = f"CUDA_VISIBLE_DEVICES={shell_command(','.join(own))} "
    # The code that shows the command inserts options such as `--lighthouse` between these strings.
    return f"{devices}everstep run ", f" {place} {others}".rstrip()


def _given_options(settings: JobSettings, without: tuple[str, ...]) -> list[str]:
    """Return the given options as command-line words, even those from variables and files.

    Secret options and the options named in `without` are left out.
    """
    words = []
    for option in OPTIONS:
        if option.is_secret or option.name in without or not settings.said.is_given(option.name):
            continue
        # This is the value as the user wrote it, before it was parsed.
        written = settings.said.said(option.name).value
        if option.is_switch:
            words += [option.flag] if getattr(settings.said, option.name) else []
        # Lists and tables are skipped. They can only come from a file, which the command names too.
        elif isinstance(written, str) and written.startswith("-"):
            words.append(f"{option.flag}={written}")
        elif isinstance(written, str):
            words += [option.flag, written]
    return words
