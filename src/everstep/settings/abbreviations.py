"""Says which option some ambiguous abbreviations mean.

argparse takes any beginning of a flag that fits only one option. `--restart` fits two, and the
tables here make it mean `--restart-policy`. Each entry has an option's flag, and the shortest
abbreviation that means it. The tables are frozen: a new option gets no entry, and may make an
abbreviation ambiguous.
"""

import argparse
from collections.abc import Mapping
from typing import Any

# The table for `everstep run` and `everstep config show`.
KEPT_FOR_RUN = {
    "--config": "--c",
    "--event-log-handler": "--e",
    "--fault-tol-cfg-path": "--fa",
    "--ft-storage-healthcheck-path": "--ft-stor",
    "--ft-timeouts": "--ft-t",
    "--health-check": "--hea",
    "--help": "--h",
    "--json": "--j",
    "--log-dir": "--log-",
    "--log-level": "--log-l",
    "--no-standby": "--no-s",
    "--preload": "--p",
    "--restart-policy": "--res",
}
# The table for all other commands.
KEPT_FOR_OTHERS = {"--checkpoints": "--c", "--stuck-timeout": "--stu", "--token-file": "--t"}
# torchft's flags for its lighthouse count only in full. Otherwise `--heartbeat_timeout 5` would
# mean five milliseconds.
NEVER_ABBREVIATED = ("--min_replicas", "--join_timeout_ms", "--heartbeat_timeout_ms")


class AbbreviatingParser(argparse.ArgumentParser):
    """A parser in which a kept abbreviation wins over the other options that it fits."""

    kept_abbreviations: Mapping[str, str] = KEPT_FOR_OTHERS

    def _get_option_tuples(self, option_string: str) -> list[Any]:
        """Return the options that an abbreviation may stand for. This overrides argparse's."""
        matches = super()._get_option_tuples(option_string)
        matches = [match for match in matches if match[1] not in NEVER_ABBREVIATED]
        word = _usual_spelling(option_string)
        for match in matches:
            # A match begins with its argparse action, and the flag that the abbreviation fits.
            shortest = self.kept_abbreviations.get(_usual_spelling(match[1]))
            if shortest is not None and word.startswith(shortest):
                return [match]
        return matches


def _usual_spelling(flag: str) -> str:
    """Return `--ft-timeouts` for `--ft_timeouts` and `--ft-param-timeouts` too."""
    return flag.replace("_", "-").replace("--ft-param-", "--ft-")
