"""A real Slurm cluster of five nodes on this machine: Debian's `slurm-wlm` and `munge`, and Linux namespaces.

Each node has its own network, host name and /dev/shm, and nothing outside can be reached from it. Jobs run as root.
Two GPUs a node are pretended. All daemons stay children of this process.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.support import proc
from tests.support.waiting import wait_until

LOGIN = "login"
NODES = ("n1", "n2", "n3", "n4", "n5")
HOSTS = (LOGIN, *NODES)
PROGRAMS = ("slurmctld", "slurmd", "munged", "sbatch", "nsenter", "unshare", "ip")
START_S = 30.0
# If a start at once fails, Slurm waits for its delay after a requeue, and then for its scheduler.
SCHEDULED_S = 240.0
# Most looks start one of Slurm's commands.
LOOK_S = 0.25
FREEZER = Path("/sys/fs/cgroup/freezer")  # of cgroups v1, which need no systemd
CONF = """
ClusterName=test
SlurmctldHost=login(10.77.0.1)
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge/socket
MpiDefault=none
ProctrackType=proctrack/{proctrack}
TaskPlugin=task/none
ReturnToService=2
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.%n.pid
SlurmdSpoolDir={folder}/spool-%n
StateSaveLocation={folder}/state
SwitchType=switch/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
KillWait=60
GresTypes=gpu
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=n[1-5] NodeAddr=10.77.0.[2-6] CPUs=2 RealMemory=1000 Gres=gpu:2
PartitionName=main Nodes=n[1-3] Default=YES MaxTime=INFINITE State=UP PriorityTier=1
PartitionName=urgent Nodes=ALL MaxTime=INFINITE State=UP PriorityTier=2
"""


class Slurm:
    """The cluster; `home` is where jobs are submitted, and where their logs are."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.home = folder / "home"
        self._hosts: dict[str, subprocess.Popen[bytes]] = {}  # each holds the namespaces of a host
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        self._environ = {
            "SLURM_CONF": str(folder / "slurm.conf"),
            "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
            "PYTHONPATH": str(Path(__file__).parents[2] / "src"),
            "TMPDIR": str(folder),  # agents that are killed leave something there
            "HOME": str(self.home),
        }

    def start(self) -> None:
        for name in ("home", "state", "munge"):
            (self._folder / name).mkdir()
        (self._folder / "slurm.conf").write_text(
            CONF.format(
                folder=self._folder, proctrack="cgroup" if FREEZER.is_dir() else "linuxproc"
            )
        )
        (self._folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        (self._folder / "gres.conf").write_text("Name=gpu File=/dev/tty[10-11]\n")
        addresses = [f"10.77.0.{number} {host}\n" for number, host in enumerate(HOSTS, start=1)]
        (self._folder / "hosts").write_text("127.0.0.1 localhost\n" + "".join(addresses))
        for host in HOSTS:
            self._add_host(host)
        self._connect()
        munge = self._folder / "munge"
        (munge / "key").write_bytes(os.urandom(1024))
        (munge / "key").chmod(0o400)
        files = [
            f"--{name}={munge / name.partition('-')[0]}"
            for name in ("key-file", "socket", "pid-file")
        ]
        files += [f"--log-file={munge / 'log'}", f"--seed-file={munge / 'seed'}"]
        self._start_daemon("munged", LOGIN, ["munged", "--foreground", "--force", *files])
        wait_until((munge / "socket").exists, START_S)
        self._start_daemon("slurmctld", LOGIN, ["slurmctld", "-D"])
        for node in NODES:
            self._start_daemon(node, node, ["slurmd", "-D", "-N", node])
        self._wait_idle()

    def run(self, *command: str, host: str = LOGIN, timeout_s: float = 60.0) -> str:
        """What it prints, without the last newline; fails when it does."""
        done = subprocess.run(
            [*self._inside(host), *command],
            cwd=self.home,
            env=self._environ,
            capture_output=True,
            text=True,
            timeout=timeout_s,
        )
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def fail(self, node: str) -> None:
        """As if its power were cut: it falls silent, and the administrators' health check tells Slurm."""
        self.run("ip", "link", "set", "eth0", "down", host=node)
        for pid in self.processes(node):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, 9)
        self._daemons.pop(node).wait()
        self.run("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=power")

    def repair(self) -> None:
        for node in [node for node in NODES if node not in self._daemons]:
            self.run("ip", "link", "set", "eth0", "up", host=node)
            self._start_daemon(node, node, ["slurmd", "-D", "-N", node])
        self._wait_idle()

    def processes(self, host: str, words: str = "") -> list[int]:
        """Those of one host, but for the one that holds its namespaces."""
        holder = self._hosts[host].pid
        inside = os.readlink(f"/proc/{holder}/ns/uts")
        found = []
        for stat in proc.every_process():
            with contextlib.suppress(OSError):  # it has just ended
                if stat.pid != holder and os.readlink(f"/proc/{stat.pid}/ns/uts") == inside:
                    found.append(stat.pid)
        return [pid for pid in found if words in proc.command_line(pid)]

    def end(self) -> None:
        for host in reversed(HOSTS if len(self._hosts) == len(HOSTS) else tuple(self._hosts)):
            for pid in self.processes(host):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, 9)
        for process in (*self._daemons.values(), *self._hosts.values()):
            process.kill()
            process.wait()
        for host in self._hosts:
            for folder, _, _ in os.walk(self._freezer(host), topdown=False):
                wait_until(partial(_is_removed, folder))

    def _add_host(self, host: str) -> None:
        ready = self._folder / f"{host}.ready"
        if FREEZER.is_dir():
            self._freezer(host).mkdir()
        script = f"mount --bind {self._freezer(host)} {FREEZER} && " if FREEZER.is_dir() else ""
        script += (
            f"hostname {host} && mount --bind {self._folder}/hosts /etc/hosts "
            f"&& mount -t tmpfs tmpfs /dev/shm && ip link set lo up && touch {ready}"
        )
        command = [
            "unshare",
            "--net",
            "--mount",
            "--uts",
            "bash",
            "-c",
            f"{script} && exec sleep infinity",
        ]
        self._hosts[host] = subprocess.Popen(command, env=self._environ, stdin=subprocess.DEVNULL)
        wait_until(ready.exists, START_S)

    def _freezer(self, host: str) -> Path:
        """The host's own part of the freezer, where Slurm keeps its jobs."""
        return FREEZER / f"{self._folder.name}-{host}"

    def _connect(self) -> None:
        self.run("ip", "link", "add", "switch", "type", "bridge")
        self.run("ip", "addr", "add", "10.77.0.1/24", "dev", "switch")
        self.run("ip", "link", "set", "switch", "up")
        for number, node in enumerate(NODES, start=2):
            peer = ("peer", "name", "eth0", "netns", str(self._hosts[node].pid))
            self.run("ip", "link", "add", f"to-{node}", "type", "veth", *peer)
            self.run("ip", "link", "set", f"to-{node}", "master", "switch", "up")
            self.run("ip", "addr", "add", f"10.77.0.{number}/24", "dev", "eth0", host=node)
            self.run("ip", "link", "set", "eth0", "up", host=node)

    def _start_daemon(self, name: str, host: str, command: list[str]) -> None:
        with (self._folder / f"{name}.log").open("ab") as log:
            self._daemons[name] = subprocess.Popen(
                [*self._inside(host), *command],
                env=self._environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _inside(self, host: str) -> list[str]:
        return [
            "nsenter",
            f"--target={self._hosts[host].pid}",
            "--net",
            "--mount",
            "--uts",
            f"--wdns={self.home}",
        ]

    def _wait_idle(self) -> None:
        def is_idle() -> bool:
            with contextlib.suppress(AssertionError):  # the controller does not answer yet
                states = self.run(
                    "sinfo", "--partition=urgent", "--noheader", "--Node", "--format=%T"
                ).split()
                return states == ["idle"] * len(NODES)
            return False

        wait_until(is_idle, START_S, every_s=LOOK_S)


class Job:
    """A job of examples/slurm/train.sbatch."""

    def __init__(self, slurm: Slurm, job_id: str) -> None:
        self._slurm = slurm
        self.id = job_id
        self._seen = 0  # characters of its log

    def ask(self, field: str) -> str:
        """One of `scontrol show job`."""
        found = re.search(rf"\b{field}=(\S*)", self._slurm.run("scontrol", "show", "job", self.id))
        assert found is not None
        return found[1]

    @property
    def log(self) -> str:
        path = self._slurm.home / f"everstep-{self.id}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def expect(self, pattern: str, deadline_s: float = 60.0) -> re.Match[str]:
        """The next place in the log that matches; what is before it is skipped."""
        found: list[re.Match[str]] = []

        def look() -> bool:
            found.extend(re.compile(pattern, re.MULTILINE).finditer(self.log, self._seen))
            return bool(found)

        self.wait(look, deadline_s, repr(pattern))
        self._seen = found[0].end()
        return found[0]

    def expect_state(self, state: str, deadline_s: float = 60.0) -> None:
        self.wait(lambda: self.ask("JobState") == state, deadline_s, state)

    def wait(self, predicate: Callable[[], bool], deadline_s: float, what: str) -> None:
        try:
            wait_until(predicate, deadline_s, what=what, every_s=LOOK_S)
        except AssertionError as error:
            state = self._slurm.run("scontrol", "show", "job", self.id)
            raise AssertionError(f"{error}\n{self.log[-6000:]}\n{state}") from None

    def start_again(self) -> None:
        """Once it is queued again: at once. Slurm would wait for half a minute."""
        self.expect_state("PENDING")
        # Its nodes refuse a start within the second in which they have revoked its last one.
        requeued_in = int(time.time())
        wait_until(lambda: time.time() > requeued_in + 1, every_s=LOOK_S)
        self._slurm.run("scontrol", "update", f"JobId={self.id}", "StartTime=now")
        self.wait(lambda: self.ask("JobState") != "PENDING", SCHEDULED_S, "Slurm to start the job")


def submit(slurm: Slurm, *arguments: str) -> Job:
    return Job(slurm, slurm.run("sbatch", "--parsable", *arguments))


@contextlib.contextmanager
def slurm_cluster() -> Iterator[Slurm]:
    """Fails where it cannot be, and says what is missing."""
    missing = [
        program
        for program in PROGRAMS
        if shutil.which(program, path="/usr/sbin:/usr/bin:/sbin:/bin") is None
    ]
    assert not missing, f"{', '.join(missing)} missing: apt-get install slurm-wlm munge iproute2"
    assert os.geteuid() == 0, "a Slurm cluster of namespaces needs root"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        slurm = Slurm(Path(folder))
        try:
            slurm.start()
            yield slurm
        finally:
            slurm.end()


def _is_removed(cgroup: str) -> bool:
    """Not before its processes are gone."""
    with contextlib.suppress(OSError):
        os.rmdir(cgroup)
    return not os.path.exists(cgroup)
