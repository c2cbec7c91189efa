"""Refuses the calls and the option with which a script of an earlier release was converted."""

import logging
from typing import NoReturn

from everstep.errors import JobRefused


def removal_message(name: str) -> str:
    return (
        f"{name} was removed in Everstep 0.11, with the other parts of converted scripts. To keep "
        "an existing script, use torch's own process group and loop, and add in-memory checkpoints "
        "(`everstep help memory-checkpoints`). To train through a failure, port it to the native "
        "loop, with es.Manager() and es.DistributedSampler (`everstep help port`)"
    )


def refuse(name: str, *, is_logged_later: bool = False) -> NoReturn:
    """Raise JobRefused, which ends the process with code 90, and is followed by no restart.

    Python prints no SystemExit. So this logs the message, unless a running Manager will.
    """
    if not is_logged_later:
        logging.getLogger("everstep").error("%s", removal_message(name))
    raise JobRefused(removal_message(name))


def init_process_group(*_args: object, **_options: object) -> NoReturn:
    refuse("es.init_process_group()")
