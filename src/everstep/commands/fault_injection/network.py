"""Hosts in network namespaces, behind a router that can lose the packets between any two of them.

Each host has one link, which leads to the router. The router drops packets silently, as a switch
or a firewall does: it sends no RST and no ICMP. It does so by `blackhole` rules of `ip rule`.
"""

import itertools
import os
import subprocess
from collections.abc import Iterable

_instance_numbers = itertools.count()


class Hosts:
    """A set of named hosts, each in its own network namespace.

    `with Hosts(["a", "b"]) as hosts` makes the namespaces. At first all hosts can reach each other.
    """

    def __init__(self, names: Iterable[str]) -> None:
        self._prefix = f"es{os.getpid()}-{next(_instance_numbers)}"
        self._router = f"{self._prefix}-router"
        # The host with the number N has the address 10.77.N.2, and reaches the router at 10.77.N.1.
        self._subnet_of = {name: number for number, name in enumerate(names)}
        self._made_namespaces: list[str] = []
        # Each path is a sender and a receiver.
        self._blocked_paths: list[tuple[str, str]] = []

    def __enter__(self) -> Hosts:
        try:
            self._make_namespace(self._router)
            _ip("netns", "exec", self._router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
            for name, number in self._subnet_of.items():
                self._add_host(self._namespace(name), number)
        except BaseException:
            self._remove_namespaces()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._remove_namespaces()

    def file(self, name: str) -> str:
        """Return the path of the file through which a process enters the host's namespace."""
        return f"/run/netns/{self._namespace(name)}"

    def address(self, name: str) -> str:
        return f"10.77.{self._subnet_of[name]}.2"

    def lose(self, sender: str, receiver: str) -> None:
        """Drop all packets that `sender` sends to `receiver` from now on."""
        if (sender, receiver) not in self._blocked_paths:
            self._blocked_paths.append((sender, receiver))
            self._blackhole_path("add", sender, receiver)

    def cut(self, these: Iterable[str], those: Iterable[str]) -> None:
        """Drop all packets between `these` hosts and `those`, in both directions."""
        for a, b in itertools.product(these, list(those)):
            self.lose(a, b)
            self.lose(b, a)

    def cut_off(self, *names: str) -> None:
        """Cut the named hosts off from all others. They can still reach each other."""
        self.cut(names, [name for name in self._subnet_of if name not in names])

    def unplug(self, name: str) -> None:
        """Drop all packets from and to this host until `plug`. `heal` does not undo this."""
        self._blackhole_host("add", name)

    def plug(self, name: str) -> None:
        """Undo `unplug`, after destroying the host's TCP connections as a loss of power would."""
        _run("ip", "netns", "exec", self._namespace(name), "ss", "--kill", "--tcp", "--numeric")
        self._blackhole_host("del", name)

    def _blackhole_host(self, action: str, name: str) -> None:
        for direction in ("from", "to"):
            _ip("-n", self._router, "rule", action, direction, self.address(name), "blackhole")

    def slow(self, receiver: str, bytes_per_s: int) -> None:
        """Limit the traffic to `receiver`, from all senders together, to `bytes_per_s`."""
        limit = ("tbf", "rate", f"{8 * bytes_per_s}bit", "burst", "128kb", "latency", "100ms")
        interface = f"v{self._subnet_of[receiver]}"
        _run("tc", "-n", self._router, "qdisc", "add", "dev", interface, "root", *limit)

    def heal(self) -> None:
        """Undo every `lose`, `cut` and `cut_off`."""
        for sender, receiver in self._blocked_paths:
            self._blackhole_path("del", sender, receiver)
        self._blocked_paths.clear()

    def _blackhole_path(self, action: str, sender: str, receiver: str) -> None:
        rule = ("from", self.address(sender), "to", self.address(receiver), "blackhole")
        _ip("-n", self._router, "rule", action, *rule)

    def _namespace(self, name: str) -> str:
        return f"{self._prefix}-{name}"

    def _make_namespace(self, namespace: str) -> None:
        _ip("netns", "add", namespace)
        self._made_namespaces.append(namespace)
        _ip("-n", namespace, "link", "set", "lo", "up")

    def _add_host(self, namespace: str, number: int) -> None:
        """Make a host, and connect its `eth0` to the router's interface `v<number>`."""
        self._make_namespace(namespace)
        hosts_end = ("peer", "name", "eth0", "netns", namespace)
        _ip("-n", self._router, "link", "add", f"v{number}", "type", "veth", *hosts_end)
        _ip("-n", self._router, "addr", "add", f"10.77.{number}.1/30", "dev", f"v{number}")
        _ip("-n", self._router, "link", "set", f"v{number}", "up")
        _ip("-n", namespace, "addr", "add", f"10.77.{number}.2/30", "dev", "eth0")
        _ip("-n", namespace, "link", "set", "eth0", "up")
        _ip("-n", namespace, "route", "add", "default", "via", f"10.77.{number}.1")

    def _remove_namespaces(self) -> None:
        while self._made_namespaces:
            namespace = self._made_namespaces.pop()
            subprocess.run(["ip", "netns", "del", namespace], capture_output=True, check=False)


def _ip(*words: str) -> None:
    _run("ip", *words)


def _run(*words: str) -> None:
    done = subprocess.run(words, capture_output=True, text=True)
    if done.returncode != 0:
        raise OSError(f"{' '.join(words)}: {done.stderr.strip()}")
