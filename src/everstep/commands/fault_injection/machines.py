"""Emulates several machines on one computer, for `everstep campaign`.

A machine is a network namespace (network.py), and its processes are those in that namespace. Each
machine has its own address, host name and temporary folder.
"""

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

import psutil

from everstep.commands.fault_injection.network import Hosts
from everstep.commands.fault_injection.private_files import PrivateFiles

# This shell script sets the host name to $1, mounts the file $2 as /etc/hosts, hides the name
# servers, and runs its remaining arguments as a command.
_BOOT = (
    'hostname "$1" && mount --bind "$2" /etc/hosts && shift 2 && '
    "{ [ ! -e /etc/resolv.conf ] || mount --bind /dev/null /etc/resolv.conf; } && "
    'exec "$@"'
)


class Machines:
    """The emulated machines of a campaign, and the programs that run on them.

    Entering the context makes the machines, with nothing running. Their programs see the `files`.
    """

    def __init__(
        self, names: Sequence[str], folder: Path, environ: Mapping[str, str], files: PrivateFiles
    ) -> None:
        self.network = Hosts(names)
        # The program that was last started on each machine, unless it was killed since.
        self.programs: dict[str, subprocess.Popen[bytes]] = {}
        self._names = names
        self._folder = folder
        self._environ = environ
        self._files = files

    def __enter__(self) -> Machines:
        self.network.__enter__()
        lines = [f"{self.network.address(name)} {name}\n" for name in self._names]
        (self._folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self._names)
        self.network.__exit__()

    def start(self, name: str, command: Sequence[str]) -> None:
        with self.log(name).open("ab") as log:
            self.programs[name] = self.run(name, command, stdout=log, stderr=log)

    def run(
        self, name: str, command: Sequence[str], *, stdout: BinaryIO, stderr: BinaryIO
    ) -> subprocess.Popen[bytes]:
        """Start a process on this machine, beside its program."""
        # The campaign has a /run of its own (sandbox.py). It is in memory, and the path is short
        # enough for a Unix socket.
        tmp_folder = Path("/run", self._folder.name, name)
        tmp_folder.mkdir(parents=True, exist_ok=True)
        enter = ["nsenter", f"--net={self.network.file(name)}", "unshare", "--mount", "--uts"]
        boot = ["sh", "-c", _BOOT, "sh", name, str(self._folder / "hosts")]
        return subprocess.Popen(
            [*enter, *boot, *self._files.command(*command)],
            env={**self._environ, "TMPDIR": str(tmp_folder)},
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            start_new_session=True,
        )

    def log(self, name: str) -> Path:
        return self._folder / "logs" / f"{name}.log"

    def kill(self, *names: str) -> None:
        """Kill all processes of these machines, and return when they are gone."""
        programs = [self.programs.pop(name) for name in names if name in self.programs]
        # A program that has just been started may not have entered its namespace yet.
        pids = [program.pid for program in programs if program.poll() is None]
        pids += self._processes_of(names)
        # Repeat until no process is found, since one may have forked after it was listed.
        while pids:
            # Stop them all first, so that none reacts to the death of another.
            for signal_number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal_number)
            for program in programs:
                program.wait()
            pids = self._processes_of(names)

    def _processes_of(self, names: Sequence[str]) -> list[int]:
        return [pid for name in names for pid in self._processes_in_namespace(name)]

    def _processes_in_namespace(self, name: str) -> list[int]:
        """Return the ids of all processes in this machine's network namespace."""
        namespace = os.stat(self.network.file(name))
        pids = []
        for pid in psutil.pids():
            with contextlib.suppress(OSError):
                if os.path.samestat(os.stat(f"/proc/{pid}/ns/net"), namespace):
                    pids.append(pid)
        return pids


def usage_of(pid: int) -> tuple[float, int]:
    """Return a process's resident memory in MB, and the number of its descriptors."""
    process = psutil.Process(pid)
    return round(process.memory_info().rss / 1e6, 1), process.num_fds()
