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
# torch's watchdog thread ends the process when an NCCL peer dies, unless ASYNC_ERROR_HANDLING is 0
# when the process group is made. An existing 1 is not taken for the user's choice, since torchrun
# sets it for every job.
#
# With more ranks than RANKS_PER_ROOT (128 by default), several ranks each create an NCCL unique id.
# Everstep distributes only rank 0's id, so it raises that threshold.
NCCL_VARIABLES = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "TORCH_NCCL_RANKS_PER_ROOT": "4096"}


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

    An error in a group that the script makes before its Manager may end the process, as under
    torchrun. But torch must not abort that group first: the aborted kernels would leave garbage in
    the gradients, which this process would still send to the other replica groups. The value 3 of
    TORCH_NCCL_ASYNC_ERROR_HANDLING says so. torch reads that variable again for each group, so
    `manager_settings` sets it to 0 in time for Everstep's groups.
    """
    needed = dict(NCCL_VARIABLES)
    if environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") != "0":
        needed["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "3"
    return {**environ, **needed}
