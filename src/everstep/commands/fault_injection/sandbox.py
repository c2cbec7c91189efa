"""Puts a campaign into namespaces of its own, for the network, the mounts and the processes.

Within them it can reach no other machine and signal no other process. Whatever it has made there
ends with it, even if it is killed. It needs no root where the kernel allows user namespaces.
"""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping

from everstep.errors import ConfigError

# This environment variable is set only within the namespaces.
MARK = "IN_EVERSTEP_SANDBOX"
# The programs that a campaign needs, each with the package that provides it.
PROGRAMS = {
    "ip": "iproute2",
    "ss": "iproute2",
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "setpriv": "util-linux",
    "mount": "mount",
    "hostname": "hostname",
}
# This shell script is process 1 within the namespaces. It mounts an empty /run, where `ip netns`
# keeps its files, and runs its arguments as a command. The final `exit` keeps the shell from
# replacing itself with that command: it has to stay, and reap orphaned processes.
_FIRST_PROCESS = 'mount -t tmpfs campaign /run && ip link set lo up && "$@"; exit $?'


def why_not(environ: Mapping[str, str]) -> str:
    """Return why this machine cannot run a campaign, or "" if it can."""
    for program, package in PROGRAMS.items():
        if shutil.which(program, path=_path(environ)) is None:
            return f"fault injection needs the program `{program}`: install the package {package}"
    trial = subprocess.run(
        _sandboxed(["true"]), env={"PATH": _path(environ)}, capture_output=True, text=True
    )
    if trial.returncode != 0:
        return (
            "fault injection needs namespaces, but cannot create them here "
            f"({trial.stderr.strip()}): run it as root, and if it is in a container, start that "
            "with --privileged"
        )
    return ""


def enter(environ: Mapping[str, str]) -> None:
    """Make sure that the code after this call runs within the namespaces.

    Outside of them, this starts the whole program again within them, waits for it, and exits with
    its code. That inner process comes to this call too, and there it returns at once.
    """
    if MARK in environ:
        return
    if reason := why_not(environ):
        raise ConfigError(reason)
    command = _sandboxed([sys.executable, *sys.orig_argv[1:]])
    inner = subprocess.Popen(command, env={**environ, MARK: "1", "PATH": _path(environ)})
    # Ctrl-C reaches the inner process too, which then writes its results.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    sys.exit(inner.wait())


def _sandboxed(command: list[str]) -> list[str]:
    as_root = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    # `--pdeathsig` kills `unshare` when this process dies, and `--kill-child` then kills process 1
    # of the namespaces. With that, the kernel kills all other processes in them.
    unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", *as_root, *namespaces]
    # The second "sh" becomes the shell's $0, so that `command` becomes its "$@".
    return [*unshare, "sh", "-c", _FIRST_PROCESS, "sh", *command]


def _path(environ: Mapping[str, str]) -> str:
    """Return a PATH that also has the programs which are meant for root."""
    return f"{environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
