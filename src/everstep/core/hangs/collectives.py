"""Finds the rank that a stuck collective is waiting for.

torch numbers the collectives of each process group, and its flight recorder shows which of them a
rank has entered and completed. `diagnose` compares that across the ranks of a job:

    monitor/flight_recorder.py              reads the recorder in a worker
    launcher/workers/collective_watch.py    notices a long wait, and reports its node's RankStates
    core/hangs/inquiry.py                   gathers them at the lighthouse, and sends the Diagnosis

A rank that is missing from a collective may itself be waiting in another process group. So a rank
is a *culprit* only if it is missing and waits for nobody.
"""

import collections
import enum
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, NamedTuple

import msgspec

from everstep.core.types import Seconds

# The ranks are not read at the same instant, so a shorter wait than this proves nothing.
WAIT_MIN_S = 1.0
# These limits keep the text short in a job of any size.
CLAUSES_MAX = 3
RANGES_MAX = 6
NODES_MAX = 3
TEXT_CHARS_MAX = 800
# All ranks must pass equal tensors to these collectives. Others, such as all_to_all, allow any.
_NEED_EQUAL_TENSORS = (
    "all_reduce",
    "broadcast",
    "reduce",
    "all_gather",
    "all_gather_base",
    "reduce_scatter_base",
)

_Rank = Annotated[int, msgspec.Meta(ge=0, le=1 << 18)]
_Stride = Annotated[int, msgspec.Meta(ge=1)]


class Pending(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The oldest operation that a rank has entered in one process group, and not completed."""

    # This identifies the process group and its backend, and is the same on all its ranks.
    group: str
    # The group's ranks, as arguments of `range`. This is empty for a send or a receive.
    members: tuple[tuple[_Rank, _Rank, _Stride], ...] = ()
    # torch's sequence number, the operation ("all_reduce"), and its input ("Float[1024]").
    number: int
    operation: str
    tensors: str = ""
    waited_s: Seconds
    timeout_s: Seconds


class Presence(enum.IntEnum):
    """Whether a rank's agent could read its flight recorder."""

    ANSWERS = 0
    # Its process is stopped, or a call holds the GIL.
    SILENT = 1
    EXITED = 2


class RankState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How far one rank has come. Its size depends only on the number of its process groups."""

    rank: int
    presence: Presence = Presence.ANSWERS
    # The script's current line, as "train.py:71".
    line: str = ""
    # The function of torch.distributed that the script is in. Some of those wait without being
    # recorded, such as `new_group` and Gloo's `recv`.
    call: str = ""
    # For each process group, the number of the last collective that the rank has entered.
    entered: dict[str, int] = {}
    pending: tuple[Pending, ...] = ()

    @property
    def long_waits(self) -> list[Pending]:
        return [pending for pending in self.pending if pending.waited_s >= WAIT_MIN_S]


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """Why a job's ranks are waiting."""

    text: str
    # The ranks that the others wait for. This is empty unless they are known and on one node: ranks
    # that stop together on several nodes have a shared cause, such as the storage.
    culprits: tuple[int, ...] = ()
    # The longest wait so far, and the time until the first one times out.
    waited_s: Seconds
    times_out_in_s: Seconds


class _Collective(NamedTuple):
    """The oldest pending collective of a process group, and where the group's ranks are."""

    pending: Pending
    # The ranks that wait in it, have not entered it, do not answer their agent, and have no report.
    waiting: dict[int, Pending]
    missing: list[int]
    silent: list[int]
    unreported: list[int]


def diagnose(states: Mapping[int, RankState], nodes: Mapping[int, str]) -> Diagnosis | None:
    """Explain why ranks are waiting, or return None if none has waited long in a collective.

    Both arguments are keyed by rank, and `nodes` has the names of the ranks' nodes.
    """
    stuck = sorted(_stuck_collectives(states), key=lambda it: -it.pending.waited_s)
    if not stuck:
        return None
    culprits = _culprits(stuck, states)
    chain = _chain_to_cause(stuck, culprits)
    words = _Sentences(states, nodes)
    first, *others = itertools.chain.from_iterable(map(words.about, chain))
    text = ". ".join([first, *(other[0].upper() + other[1:] for other in others)])
    waits = [pending for state in states.values() for pending in state.long_waits]
    is_one_node = len({nodes[rank] for rank in culprits}) == 1
    return Diagnosis(
        text=text[:TEXT_CHARS_MAX],
        culprits=tuple(sorted(culprits)) if is_one_node else (),
        waited_s=max(it.waited_s for it in waits),
        times_out_in_s=max(0.0, min(it.timeout_s - it.waited_s for it in waits)),
    )


def _stuck_collectives(states: Mapping[int, RankState]) -> Iterator[_Collective]:
    """Yield each process group's oldest pending collective, if it has waited WAIT_MIN_S."""
    by_group: dict[str, dict[int, Pending]] = collections.defaultdict(dict)
    for rank, state in states.items():
        for pending in state.pending:
            # A send or a receive has no members, and is ignored.
            if pending.members:
                by_group[pending.group][rank] = pending
    for group, by_rank in by_group.items():
        oldest = min(by_rank.values(), key=lambda it: (it.number, -it.waited_s))
        if oldest.waited_s < WAIT_MIN_S:
            continue
        waiting = {rank: it for rank, it in by_rank.items() if it.number == oldest.number}
        found = _Collective(oldest, waiting, missing=[], silent=[], unreported=[])
        for rank in itertools.chain.from_iterable(itertools.starmap(range, oldest.members)):
            if rank not in states:
                found.unreported.append(rank)
            elif states[rank].presence is Presence.SILENT:
                found.silent.append(rank)
            elif states[rank].entered.get(group, 0) < oldest.number:
                found.missing.append(rank)
        yield found


def _culprits(stuck: Sequence[_Collective], states: Mapping[int, RankState]) -> set[int]:
    if any(len(_ranks_by_call(collective)) > 1 for collective in stuck):
        # Collectives that do not match are a bug in the script, and nobody knows which is right.
        return set()
    missing = {rank for collective in stuck for rank in collective.missing}
    if found := {rank for rank in missing if not (states[rank].long_waits or states[rank].call)}:
        return found
    # A rank may hold the GIL while it waits for its GPU. So silence counts only if nothing else
    # could explain the wait.
    if any(collective.unreported for collective in stuck):
        return set()
    return {rank for collective in stuck for rank in collective.silent}


def _chain_to_cause(stuck: Sequence[_Collective], culprits: set[int]) -> list[_Collective]:
    """Return a few collectives, each of which waits for the next. The last one shows the cause."""

    def explains(it: _Collective) -> tuple[bool, ...]:
        lacks_culprit = not culprits.isdisjoint([*it.missing, *it.silent])
        return lacks_culprit, len(_ranks_by_call(it)) > 1, bool(it.unreported), not it.missing

    chain = [max(stuck, key=explains)]
    while len(chain) < CLAUSES_MAX:
        held_up = (it for it in stuck if not chain[0].waiting.keys().isdisjoint(it.missing))
        earlier = next((it for it in held_up if it not in chain), None)
        if earlier is None:
            break
        chain.insert(0, earlier)
    return chain


def _ranks_by_call(collective: _Collective) -> dict[tuple[str, str], list[int]]:
    """Group the waiting ranks by what must be equal: the operation, and for some the tensors."""
    ranks = collections.defaultdict(list)
    for rank, pending in sorted(collective.waiting.items()):
        tensors = pending.tensors if pending.operation in _NEED_EQUAL_TENSORS else ""
        ranks[pending.operation, tensors].append(rank)
    return ranks


class _Sentences:
    """Describes collectives for people."""

    def __init__(self, states: Mapping[int, RankState], nodes: Mapping[int, str]) -> None:
        self._states = states
        self._nodes = nodes

    def about(self, collective: _Collective) -> Iterator[str]:
        """Yield sentences on who waits in the collective, or disagrees, and on who is absent."""
        pending, waiting, missing, silent, unreported = collective
        calls = _ranks_by_call(collective)
        if len(calls) > 1:
            clauses = [
                f"{self._on_nodes(ranks)} called {' with '.join(filter(None, call))}"
                f"{self._usual_line(ranks)}"
                for call, ranks in sorted(calls.items(), key=lambda it: -len(it[1]))[:CLAUSES_MAX]
            ]
            yield f"the ranks disagree on collective #{pending.number}: {'; '.join(clauses)}"
        else:
            are = "is" if len(waiting) == 1 else "are"
            name = f"{pending.operation} #{pending.number}"
            yield f"{name_ranks(waiting)} {are} waiting in {name}{self._usual_line(waiting)}"
            if not (missing or silent or unreported):
                yield "every rank has entered it, so none is blamed. Check the network and the GPUs"
        yield from self._about_missing(missing)
        if silent:
            yield f"{self._on_nodes(silent)} {'does' if len(silent) == 1 else 'do'} not answer"
        if unreported:
            yield f"no information about {name_ranks(unreported)}"

    def _about_missing(self, missing: Iterable[int]) -> Iterator[str]:
        """Yield a sentence for each place at which ranks are, those with the fewest ranks first."""
        ranks_at = collections.defaultdict(list)
        for rank in missing:
            ranks_at[_place(self._states[rank])].append(rank)
        for place, ranks in sorted(ranks_at.items(), key=lambda it: len(it[1]))[:CLAUSES_MAX]:
            have, are = ("has", "is") if len(ranks) == 1 else ("have", "are")
            where = f", and {are} {place}" if place else ""
            yield f"{self._on_nodes(ranks)} {have} not reached it{where}"

    def _on_nodes(self, ranks: Sequence[int]) -> str:
        names = list(dict.fromkeys(self._nodes[rank] for rank in ranks))
        nodes = ", ".join(names) if len(names) <= NODES_MAX else f"{len(names)} nodes"
        return f"{name_ranks(ranks)} on {nodes}"

    def _usual_line(self, ranks: Iterable[int]) -> str:
        ((line, _),) = collections.Counter(self._states[it].line for it in ranks).most_common(1)
        return f" ({line})" if line else ""


def _place(state: RankState) -> str:
    """Return where a rank is, such as "in barrier at train.py:71", or "" if that is unknown."""
    if state.presence is Presence.EXITED:
        return "no longer running"
    call = state.long_waits[0].operation if state.long_waits else state.call
    return " ".join(filter(None, [call and f"in {call}", state.line and f"at {state.line}"]))


def name_ranks(ranks: Iterable[int]) -> str:
    """Return a short name for any number of ranks, such as "rank 1" or "ranks 0, 2-7"."""
    ordered = sorted(ranks)
    # Within a run of consecutive ranks, the rank minus its index is constant.
    grouped = itertools.groupby(enumerate(ordered), key=lambda it: it[1] - it[0])
    runs = [[rank for _, rank in run] for _, run in grouped]
    shown = [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs[:RANGES_MAX]]
    omitted = sum(map(len, runs[RANGES_MAX:]))
    more = f" and {omitted} more" if omitted else ""
    return f"{'rank' if len(ordered) == 1 else 'ranks'} {', '.join(shown)}{more}"
