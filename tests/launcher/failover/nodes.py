"""A job on machines that can lose power: network namespaces with own names and disks (root)."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from typing import NamedTuple

import pytest

from everstep.core.types import host_and_port
from everstep.errors import EverstepError
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.launcher.failover.model import replay
from tests.support import proc
from tests.support.kit.agents import QUIET, ROOT, stderr_of
from tests.support.namespaces import Hosts, inside
from tests.support.waiting import wait_until

DEADLINE_S = 400.0
# The interval of looks that read many files, or ask the lighthouse.
LOOK_S = 0.1
TOKEN = "the token of this test"
EXEC = "import os, sys; os.execvp(sys.argv[1], sys.argv[1:])"
RENDEZVOUS = "--rdzv-backend c10d --rdzv-endpoint node0:29400"


class Commit(NamedTuple):
    step: int
    groups: int
    # The monotonic clock is the same in all namespaces.
    at: float
    batches: list
    weights: list


class Nodes:
    """`with Nodes(spawn, folder, 3) as nodes` has the machines node0, node1 and node2.

    `options` are those of `everstep run`; the README's by default. `spare` machines get no agent
    from `start_all`.
    """

    def __init__(self, spawn, folder, count, options="", *, spare=0, **environment):
        self._spawn = spawn
        self._folder = folder
        self._environment = environment
        self.options = options or f"--nnodes {count} --replica-groups auto {RENDEZVOUS}"
        self.names = [f"node{number}" for number in range(count)]
        self._machines = [f"node{number}" for number in range(count + spare)]
        self.hosts = Hosts(self._machines)
        self.agents = {}
        self.lost_power_at = 0.0
        self._logs = {}
        self._names_lost = set()

    def __enter__(self):
        self.hosts.__enter__()
        return self

    def __exit__(self, kind, *_):
        for name, agent in self.agents.items():
            if kind is not None:
                print(f"=== {name}\n{agent.output()}")
            _kill_family(agent)
        self.hosts.__exit__()

    # ---- machines

    def everstep(self, name, words, **environment):
        """Run `everstep WORDS` on a machine. As on Debian, its own name stands for loopback."""
        disk = self._folder / name
        disk.mkdir(exist_ok=True)
        hosts = self._write_hosts(name)
        shell = (
            f"hostname {name} && mount --bind {hosts} /etc/hosts && "
            f'mount --bind /dev/null /etc/resolv.conf && exec "$PYTHON" -m everstep.cli {words}'
        )
        enter = ["nsenter", f"--net={self.hosts.file(name)}", "unshare", "--mount", "--uts"]
        own = {
            "TMPDIR": str(disk),
            "EVERSTEP_TOKEN": TOKEN,
            "PYTHON": sys.executable,
            "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}",
        }
        variables = QUIET | own | self._environment | environment
        return self._spawn(["-c", EXEC, *enter, "sh", "-c", shell], env=variables)

    def _write_hosts(self, name):
        lines = [
            f"{'127.0.1.1' if other == name else self.hosts.address(other)} {other}\n"
            for other in self._machines
            if other not in self._names_lost
        ]
        hosts = self._folder / f"hosts-{name}"
        hosts.write_text("127.0.0.1 localhost\n" + "".join(lines))
        return hosts

    def remove(self, *names):
        """These machines lose power for good, and their names go with them, as in a cloud."""
        self.lose_power(*names)
        self._names_lost.update(names)
        for other in self.agents:
            self._write_hosts(other)

    def ask(self, name, words):
        """Return the exit code and the output of a command."""
        command = self.everstep(name, words)
        code = command.wait(DEADLINE_S)
        with pytest.raises(AssertionError, match="output ended"):
            command.expect_line(lambda _: False)
        return code, command.stdout_path.read_text() + stderr_of(command)

    def start(self, name, more="", **environment):
        script = shlex.join(
            [str(ROOT / "tests/launcher/failover/train.py"), str(self._folder), name]
        )
        words = f"run --no-standby {self.options} {more} {script}"
        self.agents[name] = self.everstep(name, words, **environment)

    def start_all(self):
        for name in self.names:
            self.start(name)
        self.until_all_train()

    def lose_power(self, *names):
        """Nothing leaves these machines any more, not even the end of a connection."""
        for name in names:
            self.hosts.unplug(name)
        self.lost_power_at = time.monotonic()
        for name in names:
            _kill_family(self.agents.pop(name))
        self.release(*names)

    def power_on(self, name, *, has_disk=True):
        if not has_disk:
            shutil.rmtree(self._folder / name)
        self.hosts.plug(name)

    def workers(self, name):
        """Return the process ids of the node's workers that have made a Manager."""
        pids = [int(file.name.rpartition("-")[2]) for file in self._folder.glob(f"steps-{name}-*")]
        return sorted(filter(proc.is_alive, pids))

    def log(self, name):
        return stderr_of(self.agents[name])

    def until_logged(self, name, text):
        wait_until(lambda: text in self.log(name), DEADLINE_S, what=f"{name} logs {text!r}")

    def bytes_received(self, name):
        """Return how much the machine has received from each other one, on its open connections."""
        command = ["nsenter", f"--net={self.hosts.file(name)}", "ss", "-HOtin"]
        lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        counts = re.findall(r"([\d.]+)\]?:\d+\s+[a-z].* bytes_received:(\d+)", lines)
        return {
            other: sum(int(count) for peer, count in counts if peer == self.hosts.address(other))
            for other in self._machines
            if other != name
        }

    def status(self, asked):
        port = 19500 if "--master-addr" in self.options else 29400
        credentials = Credentials(job_id="default", token=TOKEN.encode())
        target = LinkTarget(url=f"http://127.0.0.1:{port}", credentials=credentials)
        with inside(self.hosts.file(asked)):
            return job_status(target)

    def voters(self, asked):
        """Return the voters' machines as the machine `asked` knows them, the leader's first."""
        try:
            proxies = self.status(asked)["doors"]
        except EverstepError:
            return []
        names = {self.hosts.address(name): name for name in self._machines}
        return [names.get(host, host) for host, _ in map(host_and_port, proxies)]

    def leader(self, asked):
        found = []
        wait_until(lambda: found.extend(self.voters(asked)) or found, DEADLINE_S)
        return found[0]

    # ---- the script

    def halt(self, name, place):
        (self._folder / f"halted-{name}-{place}").unlink(missing_ok=True)
        (self._folder / f"halt-{name}-{place}").touch()

    def until_halted(self, name, place):
        halted = self._folder / f"halted-{name}-{place}"
        wait_until(halted.exists, DEADLINE_S, what=f"{name} reaches {place}")

    def release(self, *names):
        for name in names:
            for file in self._folder.glob(f"halt-{name}-*"):
                file.unlink()

    def commits(self, name="*"):
        """Return what the workers of one node, or of all, have logged so far."""
        found = []
        for file in self._folder.glob(f"steps-{name}-*"):
            offset, known = self._logs.get(file, (0, []))
            with file.open("rb") as log:
                log.seek(offset)
                whole, newline, _ = log.read().rpartition(b"\n")
            known += [Commit(*json.loads(line)) for line in whole.splitlines()]
            self._logs[file] = offset + len(whole + newline), known
            found += known
        return found

    def until_trained(self, names, groups, since=None):
        """Wait until these nodes have each committed a step of so many groups. Return when."""
        since = time.monotonic() if since is None else since

        def first_of(name):
            assert self.agents[name].is_alive(), f"the agent of {name} has ended"
            times = (c.at for c in self.commits(name) if c.at > since and c.groups == groups)
            return min(times, default=0.0)

        what = f"{names} commit a step of {groups} groups"
        wait_until(lambda: all(map(first_of, names)), DEADLINE_S, what=what, every_s=LOOK_S)
        return max(map(first_of, names))

    def until_all_train(self):
        return self.until_trained(list(self.agents), len(self.agents))

    def until_any_may_fail(self):
        """Wait until the voters are as many as the running agents allow, and all are among them."""
        count = min(5, len(self.agents) - 1 + len(self.agents) % 2)

        def is_settled():
            voters = self.voters(next(iter(self.agents)))
            return len(voters) == count and set(voters) <= set(self.agents)

        wait_until(is_settled, DEADLINE_S, what=f"{count} living voters", every_s=LOOK_S)

    def finish(self):
        """Let the job end, and check that it has trained one model and lost no step."""
        (self._folder / "enough").touch()
        for agent in self.agents.values():
            assert agent.wait(DEADLINE_S) == 0, agent.output()
        by_step = {}
        for commit in self.commits():
            first = by_step.setdefault(commit.step, commit)
            assert (commit.batches, commit.weights) == (first.batches, first.weights), commit.step
        assert sorted(by_step) == list(range(1, len(by_step) + 1))
        steps = [by_step[step].batches for step in sorted(by_step)]
        samples = [sample for batches in steps for batch in batches for sample in batch]
        assert len(samples) == len(set(samples))
        assert by_step[len(steps)].weights == pytest.approx(replay(steps), rel=1e-6, abs=1e-9)
        for file in (self._folder / "enough", *self._folder.glob("steps-*")):
            file.unlink()
        self._logs.clear()


def _kill_family(agent):
    family = [stat.pid for stat in proc.descendants(agent.pid)] if agent.is_alive() else []
    agent.kill()
    for pid in family:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    agent.wait()
    wait_until(lambda: not any(map(proc.is_alive, family)), DEADLINE_S)
