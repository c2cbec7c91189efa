"""The lighthouse's side of the sampling: it chooses the windows, and confirms their findings.

Each report of an agent has its workers' step count, and may be answered with a SampleSteps. Once
enough time and steps have passed, that request names the window that has just ended, and each rank
reports it. So the ranks need no common clock.

Nothing is sampled unless the job is *watched* (`--watch-stragglers`), or an *asker* keeps asking
(`everstep stragglers`). Each request expires, so the sampling ends if the asker or the lighthouse
dies. A finding is only reported: no node is ever replaced for it.
"""

import collections
import dataclasses
import math
from typing import NamedTuple

import msgspec

from everstep.core.node_reports import NodeReport
from everstep.core.status.usual_speed import ACCEPT_AFTER_S
from everstep.core.stragglers.comparison import BlindSpot, Finding, FindingKind, Profile, compare
from everstep.core.stragglers.messages import (
    Cause,
    NodeClocks,
    Place,
    RankWindow,
    SampleSteps,
    Window,
)
from everstep.core.types import BoundedDict

# A request holds for this long, and is repeated when half of that is over. Agents report each second.
LEASE_S = 10.0
# The first window begins after this time and these steps, by which all workers have the request.
LEAD_S = 3.0
LEAD_STEPS = 2
# A window has at least this time and these steps.
WINDOW_S = 20.0
WINDOW_STEPS = 8
# The ranks have this long to report a window, and the time of GATHER_STEPS more.
GATHER_S = 10.0
GATHER_STEPS = 2
# A finding must recur in this many windows in a row. Extra work needs more, since a few pauses may
# hit the same rank by chance.
CONFIRMING_WINDOWS = 2
CONFIRMING_WINDOWS_OF_EXTRA_WORK = 3
# An asker gets its result after this many windows, even if their findings keep changing.
WINDOWS_MAX = 4
# The usual step is the fastest median of this many windows.
USUAL_WINDOWS = 9
# A first window that is slower than the job's usual speed by this ratio does not show a usual step.
USUAL_RATIO_MAX = 1.1
# A result in which the GPUs matter waits this long for what nvidia-smi says on each node.
CLOCKS_TIMEOUT_S = 35.0
ASKERS_MAX = 100
NODES_MAX = 10_000


class Reporter(NamedTuple):
    """The node that has sent a report."""

    node_id: str
    machine: str
    ranks: int


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """What the windows so far have shown."""

    finding: Finding | None = None
    blind_spot: BlindSpot | None = None
    # The number of ranks that were sampled, and of all ranks. One of the others may have said why not.
    sampled_ranks: int = 0
    ranks: int = 0
    why_unsampled: str = ""
    # The number of machines of the sampled ranks.
    nodes: int = 0
    step_s: float = 0.0
    # The place at which the median rank has most of its own time, and that place's share of a step.
    main_place: Place | None = None
    main_share: float = 0.0

    @property
    def may_be_gpu(self) -> bool:
        """Whether a GPU is the cause, or could be without the measurement showing it."""
        if self.blind_spot is not None or self.sampled_ranks < self.ranks:
            return True
        finding = self.finding
        return finding is not None and (finding.place is None or finding.place.cause is Cause.GPU)


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """The lighthouse's answer to `everstep stragglers`."""

    # This is None until the measurement is done.
    result: Result | None = None
    # The steps that were sampled so far, and the expected time until the result.
    steps: int = 0
    remaining_s: float | None = None
    # What nvidia-smi says, by machine. This comes with the result.
    clocks: dict[str, NodeClocks] = {}
    # A job with replica groups is not sampled. This has its slow groups, each with the reason.
    slow_groups: dict[str, str] | None = None
    step_s_ago: float = 0.0


class _Mark(NamedTuple):
    at: float
    step: int


@dataclasses.dataclass
class _Gathering:
    """A window that the ranks are to report."""

    window: Window
    deadline: float
    ranks: int
    reports: dict[int, RankWindow] = dataclasses.field(default_factory=dict)
    machines: dict[int, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass
class _Sampling:
    """One uninterrupted time of sampling, in one rendezvous round and training stage."""

    requested: _Mark
    # The highest step count that a node has reported.
    step: int
    # Where the current window began. It is None before the first window.
    begin: _Mark | None = None
    gathering: _Gathering | None = None
    has_skipped_window: bool = False
    nodes: dict[str, Reporter] = dataclasses.field(default_factory=lambda: BoundedDict(NODES_MAX))
    # The findings of the latest windows, each by its subject. The newest window is last.
    findings: collections.deque[dict[int | FindingKind, Finding]] = dataclasses.field(
        default_factory=lambda: collections.deque(maxlen=WINDOWS_MAX)
    )
    profiles: collections.deque[Profile] = dataclasses.field(
        default_factory=lambda: collections.deque(maxlen=USUAL_WINDOWS)
    )
    usual: Profile | None = None
    # Since when the result has said that all ranks are slower.
    slower_since: float | None = None
    is_conclusive: bool = False


class Measurement:
    """Measures one run of a job. A report costs O(1), and a window O(ranks)."""

    def __init__(self) -> None:
        self.is_watched = False
        # A watched job keeps its result through a restart, until new windows replace it.
        self.result = Result()
        # When each asker's request expires.
        self._askers: dict[str, float] = BoundedDict(ASKERS_MAX)
        # What nvidia-smi has said on each machine, since the first of the current askers came.
        self._clocks: dict[str, NodeClocks] = BoundedDict(NODES_MAX)
        self._first_asked_at = 0.0
        self._sampling: _Sampling | None = None
        # The rendezvous round and the training stage of `_sampling`.
        self._context: tuple[str, object] = ("", None)
        # The latest request to each node, and when it expires.
        self._sent: dict[str, tuple[SampleSteps, float]] = BoundedDict(NODES_MAX)

    # ---- askers

    def ask(self, asker: str, step_s: float | None, now: float) -> Answer:
        """Begin or continue to sample for this asker. `step_s` is the duration of a recent step."""
        self._end_if_unwanted(now)
        if not self._asked_for_s(now):
            self._clocks.clear()
            self._first_asked_at = now
        self._askers[asker] = now + LEASE_S
        sampling = self._sampling
        if sampling is None:
            return Answer(remaining_s=self._remaining_s(step_s, now))
        steps = sampling.step - sampling.requested.step
        if not sampling.is_conclusive:
            return Answer(steps=steps, remaining_s=self._remaining_s(step_s, now))
        lacks_clocks = any(it.machine not in self._clocks for it in sampling.nodes.values())
        is_patient = now < self._first_asked_at + CLOCKS_TIMEOUT_S
        if self.result.may_be_gpu and lacks_clocks and is_patient:
            return Answer(steps=steps)
        return Answer(result=self.result, steps=steps, clocks=dict(self._clocks))

    def release(self, asker: str) -> None:
        """Stop sampling for this asker."""
        self._askers.pop(asker, None)

    def _asked_for_s(self, now: float) -> float:
        return max(0.0, max(self._askers.values(), default=-math.inf) - now)

    def _end_if_unwanted(self, now: float) -> None:
        if self._sampling is not None and not self.is_watched and not self._asked_for_s(now):
            self._sampling = None
            self.result = Result()

    def _remaining_s(self, step_s: float | None, now: float) -> float | None:
        if step_s is None:
            return None
        sampling = self._sampling
        window_s = max(WINDOW_S, WINDOW_STEPS * step_s)
        if sampling is None or sampling.begin is None:
            return max(LEAD_S, LEAD_STEPS * step_s) + CONFIRMING_WINDOWS * window_s
        ended = len(sampling.findings) + (sampling.gathering is not None)
        windows = max(CONFIRMING_WINDOWS, len(sampling.findings) + 1) - ended
        elapsed_s = min(now - sampling.begin.at, window_s)
        return max(0.0, windows * window_s - elapsed_s)

    # ---- agents

    def record_report(
        self,
        node: Reporter,
        report: NodeReport,
        now: float,
        *,
        stage: object = None,
        usual_step_s: float | None = None,
    ) -> SampleSteps | None:
        """Take in a report on the job's latest round, and return the request to answer it with.

        The measurement starts again when `stage` changes. `usual_step_s` is from usual_speed.py.
        """
        self._end_if_unwanted(now)
        for_s = LEASE_S if self.is_watched else self._asked_for_s(now)
        if not for_s:
            was_asked = self._sent.pop(node.node_id, None) is not None
            return SampleSteps(round=report.round, for_s=0.0) if was_asked else None

        if self._sampling is None or self._context != (report.round, stage):
            self._sampling = _Sampling(_Mark(now, report.steps), report.steps)
            self._context = (report.round, stage)
        sampling = self._sampling
        sampling.nodes[node.node_id] = node
        sampling.step = max(sampling.step, report.steps)
        if report.clocks is not None:
            self._clocks[node.machine] = report.clocks
        if (gathering := sampling.gathering) is None:
            _end_window_if_due(sampling, now)
        else:
            for rank in report.windows[: node.ranks]:
                if rank.window == gathering.window:
                    gathering.reports[rank.rank] = rank
                    gathering.machines[rank.rank] = node.machine
            if len(gathering.reports) >= gathering.ranks or now >= gathering.deadline:
                sampling.gathering = None
                self._evaluate(sampling, gathering, usual_step_s, now)
        request = SampleSteps(
            round=report.round,
            for_s=for_s,
            window=sampling.gathering.window if sampling.gathering else None,
            wants_clocks=bool(self._asked_for_s(now)) and node.machine not in self._clocks,
        )
        return self._unless_sent(node, request, now)

    def _unless_sent(self, node: Reporter, request: SampleSteps, now: float) -> SampleSteps | None:
        sent, expires_at = self._sent.get(node.node_id, (None, 0.0))
        is_same = sent is not None and request == msgspec.structs.replace(sent, for_s=request.for_s)
        if is_same and expires_at > now + LEASE_S / 2:
            return None
        self._sent[node.node_id] = (request, now + request.for_s)
        return request

    def _evaluate(
        self, sampling: _Sampling, gathering: _Gathering, usual_step_s: float | None, now: float
    ) -> None:
        """Compare the ranks that have reported a window, and update the result."""
        reports = [gathering.reports[rank] for rank in sorted(gathering.reports)]
        # A rank that began its samples late will have those of the next window.
        if any(it.is_partial for it in reports) and not sampling.has_skipped_window:
            sampling.has_skipped_window = True
            return
        sampling.has_skipped_window = False
        sampled = [it for it in reports if it.steps and it.seconds and it.own_ms]
        why_unsampled = next((it.why_unsampled for it in reports if it.why_unsampled), "")
        if not sampled:
            sampling.is_conclusive = True
            self.result = Result(ranks=gathering.ranks, why_unsampled=why_unsampled)
            return

        if sampling.usual is None and usual_step_s:
            step_s = sampled[0].seconds / sampled[0].steps
            if step_s > USUAL_RATIO_MAX * usual_step_s:
                sampling.usual = Profile(usual_step_s, usual_step_s, {})
        findings, blind_spot, profile = compare(sampled, sampling.usual)
        located = (
            msgspec.structs.replace(it, node=gathering.machines[it.rank])
            if it.rank is not None
            else it
            for it in findings
        )
        sampling.findings.append({_subject(it): it for it in located})
        finding = _confirmed(sampling)
        has_enough = len(sampling.findings) >= CONFIRMING_WINDOWS
        is_settled = finding is not None or not findings or len(sampling.findings) == WINDOWS_MAX
        sampling.is_conclusive = has_enough and is_settled
        finding = finding or _still_valid(self.result.finding, sampling)
        _learn_usual_step(sampling, profile, finding, now)
        main_place = max(profile.places_s, key=profile.places_s.__getitem__, default=None)
        self.result = Result(
            finding=finding,
            blind_spot=blind_spot,
            sampled_ranks=len(sampled),
            ranks=gathering.ranks,
            why_unsampled=why_unsampled,
            nodes=len(set(gathering.machines.values())),
            step_s=profile.mean_s,
            main_place=main_place,
            main_share=min(1.0, profile.places_s[main_place] / profile.mean_s) if main_place else 0,
        )


def _end_window_if_due(sampling: _Sampling, now: float) -> None:
    """Begin the first window, or ask for the current one and begin the next."""
    begin = sampling.begin
    if begin is None:
        requested = sampling.requested
        if now >= requested.at + LEAD_S and sampling.step >= requested.step + LEAD_STEPS:
            sampling.begin = _Mark(now, sampling.step)
        return
    steps = sampling.step - begin.step
    if now < begin.at + WINDOW_S or steps < WINDOW_STEPS:
        return
    # All slots get the same number of steps.
    end = sampling.step - steps % Window(begin.step, sampling.step).steps_per_slot
    sampling.begin = _Mark(now, end)
    sampling.gathering = _Gathering(
        Window(begin.step, end),
        deadline=now + GATHER_S + GATHER_STEPS * (now - begin.at) / steps,
        ranks=sum(node.ranks for node in sampling.nodes.values()),
    )


def _subject(finding: Finding) -> int | FindingKind:
    """Return what makes the findings of two windows the same."""
    return finding.kind if finding.rank is None else finding.rank


def _confirmed(sampling: _Sampling) -> Finding | None:
    """Return the costliest finding of the latest window that has recurred often enough."""
    for subject, finding in sampling.findings[-1].items():
        kinds = []
        for window in reversed(sampling.findings):
            if subject not in window:
                break
            kinds.append(window[subject].kind)
        has_extra_work = FindingKind.EXTRA_WORK in kinds
        if len(kinds) >= (
            CONFIRMING_WINDOWS_OF_EXTRA_WORK if has_extra_work else CONFIRMING_WINDOWS
        ):
            return finding
    return None


def _still_valid(finding: Finding | None, sampling: _Sampling) -> Finding | None:
    """Return an earlier finding, unless it has been absent from enough windows in a row."""
    latest = list(sampling.findings)[-CONFIRMING_WINDOWS:]
    if finding is None or len(latest) < CONFIRMING_WINDOWS:
        return finding
    return finding if any(_subject(finding) in window for window in latest) else None


def _learn_usual_step(
    sampling: _Sampling, profile: Profile, finding: Finding | None, now: float
) -> None:
    """Keep the fastest step as the usual one. A slowdown is accepted as in usual_speed.py."""
    sampling.profiles.append(profile)
    median = sorted(sampling.profiles, key=lambda it: it.mean_s)[len(sampling.profiles) // 2]
    if finding is None or finding.kind is not FindingKind.ALL_SLOWER:
        sampling.slower_since = None
    elif sampling.slower_since is None:
        sampling.slower_since = now
    is_accepted = (
        sampling.slower_since is not None and now >= sampling.slower_since + ACCEPT_AFTER_S
    )
    if sampling.usual is None or median.mean_s < sampling.usual.mean_s or is_accepted:
        sampling.usual = median
