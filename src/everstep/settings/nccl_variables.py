"""The environment variables that keep torch's NCCL backend from ending a process when a peer dies.

They are set in two places. The agent (`everstep run`) starts a worker `with_nccl_variables`, and
`manager_settings` in config.py sets them in the process whose Manager uses NCCL.
"""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

# Everstep sets these variables even if the environment has other values for them.
#
# torch has two threads that may end the process when an NCCL peer dies. ASYNC_ERROR_HANDLING=0
# keeps the *watchdog* from doing so, and ENABLE_MONITORING=0 turns the *monitor* off. Both must be
# set when the process group is made. An existing ASYNC_ERROR_HANDLING=1 is not taken for the user's
# choice, since torchrun sets it for every job.
#
# With more ranks than RANKS_PER_ROOT (128 by default), several ranks each create an NCCL unique id.
# Everstep distributes only rank 0's id, so it raises that threshold.
NCCL_VARIABLES = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_RANKS_PER_ROOT": "4096",
}
# The user's own values override these defaults, which avoid two problems of torch up to 2.14:
# - To print the flight recorder after an error, torch's watchdog thread imports Python modules,
#   concurrently with the script's own code.
# - Without a timeout, a communicator that never connects blocks a thread for half an hour.
NCCL_DEFAULTS = {"TORCH_FR_BUFFER_SIZE": "0", "TORCH_NCCL_NONBLOCKING_TIMEOUT": "300"}


def missing_nccl_defaults(environ: Mapping[str, str]) -> dict[str, str]:
    """Return those of NCCL_DEFAULTS for which the user has set no value."""
    given = set(environ)
    # This is the older name of TORCH_FR_BUFFER_SIZE. Setting the new name would override it.
    if "TORCH_NCCL_TRACE_BUFFER_SIZE" in given:
        given.add("TORCH_FR_BUFFER_SIZE")
    return {name: value for name, value in NCCL_DEFAULTS.items() if name not in given}


def nvls_default(environ: Mapping[str, str]) -> dict[str, str]:
    """Return what turns NVLink SHARP (NVLS) off, unless the user has configured it.

    This is for a node with several replica groups. To set NVLS up, each of a node's ranks blocks in
    the driver's `cuMulticastBindMem` until all have come, and an abort does not end that call. So a
    group that dies at that moment could hang the others.
    """
    configured = {**_nccl_files(environ), **environ}
    algorithms = configured.get("NCCL_ALGO", "").lower()
    is_asked_for = "nvls" in algorithms and not algorithms.startswith("^")
    return {} if is_asked_for or "NCCL_NVLS_ENABLE" in configured else {"NCCL_NVLS_ENABLE": "0"}


def _nccl_files(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in NCCL's configuration files, which a variable would override."""
    of_user = environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    settings = {}
    for path in ("/etc/nccl.conf", of_user):
        # NCCL ignores a file that it cannot read, too.
        with contextlib.suppress(OSError):
            for line in Path(path).read_text(errors="replace").splitlines():
                name, _, value = line.partition("=")
                settings[name] = value
    return settings


def with_nccl_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a worker of a replica group, whose script may make NCCL groups.

    `manager_settings` sets the NCCL variables too. But that comes too late if the script has
    already made an NCCL process group of its own, for two reasons:

    - torch reads some of the variables only once, for the first NCCL group of the process.
    - Up to torch 2.14, an error in any NCCL group, including Everstep's, triggers the monitor of
      that first group. If that monitor is on, it ends the process.

    An error in a group that the script makes before its Manager may end the process, as under
    torchrun. But torch must not abort that group first: the aborted kernels would leave garbage in
    the gradients, which this process would still send to the other replica groups. The value 3 of
    TORCH_NCCL_ASYNC_ERROR_HANDLING says so. torch reads that variable again for each group, so
    `manager_settings` sets it to 0 in time for Everstep's groups.
    """
    needed = dict(NCCL_VARIABLES)
    if environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") != "0":
        needed["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "3"
    return {**environ, **missing_nccl_defaults(environ), **needed}
