"""Derives the names of a job's other machines from Slurm's variables or Kubernetes's pod names.

If the node of `--rdzv-endpoint` is dead, an agent asks these machines where the job's lighthouse
is. The names are only hints, so a list that cannot be parsed counts as empty.
"""

import itertools
import re
from collections.abc import Iterator, Mapping

from everstep.settings import addresses, spelling

# Any living node knows where the job is, so the first few are enough.
HOSTS_MAX = 8
SLURM_VARIABLES = ("SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST")


def scheduled_hosts(environ: Mapping[str, str], endpoint_host: str, nodes: int) -> list[str]:
    """Return the first few hosts of the Slurm or Kubernetes job, which has `nodes` nodes."""
    names: Iterator[str] = iter(())
    node_lists = (spelling.variable(environ, variable) for variable in SLURM_VARIABLES)
    if node_list := next(filter(None, node_lists), ""):
        names = _slurm_hosts(node_list)
    elif spelling.variable(environ, "KUBERNETES_SERVICE_HOST"):
        names = _sibling_pods(endpoint_host, nodes)
    try:
        return [addresses.host(name) for name in itertools.islice(names, HOSTS_MAX)]
    except ValueError:
        return []


def _slurm_hosts(text: str) -> Iterator[str]:
    """Expand a list such as `gpu[01-03,7],rack[1-2]n5`."""
    # Split the list at the commas that are outside of brackets.
    for pattern in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", text):
        yield from _expanded(pattern)


def _expanded(pattern: str) -> Iterator[str]:
    """Expand one entry of the list: `rack[1-2]n[5,7]` gives rack1n5, rack1n7, rack2n5, rack2n7."""
    # Split the pattern at its first pair of brackets. The recursion expands any later ones.
    found = re.fullmatch(r"([^\[]*)\[([^\]]*)\](.*)", pattern)
    if found is None:
        yield pattern
        return
    before, ranges, after = found.groups()
    for numbers in ranges.split(","):
        first, _, last = numbers.partition("-")
        for number in range(int(first), int(last or first) + 1):
            for rest in _expanded(after):
                # Keep leading zeros: each number has at least as many digits as the range's first.
                yield f"{before}{number:0{len(first)}}{rest}"


def _sibling_pods(endpoint_host: str, nodes: int) -> Iterator[str]:
    """Derive the other pods' names from pod 0's: `train-0.svc` gives `train-1.svc` and so on.

    This works for an indexed Job, a JobSet, a StatefulSet and a PyTorchJob.
    """
    pod, dot, domain = endpoint_host.partition(".")
    if pod.endswith("-master-0"):
        # A PyTorchJob has one master pod, and numbers its other pods from worker-0 on.
        stem = pod.removesuffix("master-0") + "worker-"
        yield from (f"{stem}{number}{dot}{domain}" for number in range(nodes - 1))
    elif pod.endswith("-0"):
        stem = pod.removesuffix("0")
        yield from (f"{stem}{number}{dot}{domain}" for number in range(1, nodes))
