"""Compares the ranks' own time in one window, and returns what has slowed the job down in it.

Each rank is compared with the median rank. So if over half of the ranks are slow, none is named.
"""

import collections
import enum
import itertools
import math
from collections.abc import Sequence
from statistics import fmean, median_low
from typing import NamedTuple

import msgspec

from everstep.core.status.stragglers import PEERS_MAX, STRAGGLER_SHARE
from everstep.core.stragglers.messages import Cause, Place, RankWindow

# The mean time between two samples, which is also the error of each.
SAMPLE_MS = 100
# The job has become slower if its steps take this many times as long as usual.
SLOWER_RATIO = 1.25
# Finding the slowest rank of each slot reads a value of every rank, and blocks the lighthouse. So
# in a job of thousands of ranks, only the first slots are searched.
SEARCHED_VALUES_MAX = 128_000
SEARCHED_SLOTS_MIN = 16

_GPU = Place(Cause.GPU)


class FindingKind(enum.StrEnum):
    """What slows the job down. Programs rely on the values."""

    # One rank is late in most steps.
    LATE_RANK = "late-rank"
    # One rank is late in a few long steps, as when it saves.
    EXTRA_WORK = "extra-work"
    # The ranks take turns at being late.
    UNEVEN_WORK = "uneven-work"
    # The steps take longer than usual, and no rank is behind that.
    ALL_SLOWER = "all-slower"


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One cause of slowness."""

    kind: FindingKind
    # The share of the job's time that it costs.
    share: float
    # This is None if no cause shows in Python.
    place: Place | None
    # The rank that is late, and the number of all late ranks. measurement.py adds the machine.
    rank: int | None = None
    node: str = ""
    late_ranks: int = 0
    # How many times as long the steps of ALL_SLOWER take, or the work of a late GPU.
    ratio: float | None = None


class BlindSpot(enum.StrEnum):
    """What a comparison cannot see. Programs rely on the values."""

    # The ranks differ in their parameters, and so in their work.
    DIFFERENT_PARAMETERS = "different-parameters"
    # The GPUs wait for each other within the forward pass, or have not been timed.
    UNTIMED_GPUS = "untimed-gpus"


class Profile(NamedTuple):
    """One step of the median rank."""

    mean_s: float
    median_s: float
    # The own time at each place. It is empty if only the step's duration is known.
    places_s: dict[Place, float]


class Comparison(NamedTuple):
    """The result for one window."""

    # The costliest finding comes first.
    findings: list[Finding]
    blind_spot: BlindSpot | None
    profile: Profile


def compare(ranks: Sequence[RankWindow], usual: Profile | None = None) -> Comparison:
    """Compare these ranks, of which each has been sampled throughout the window. This is O(ranks).

    `usual` is a step of the job at its usual speed, if that is known.
    """
    profile = _profile(ranks)
    findings: list[Finding] = []
    blind_spot = None
    if len({it.shapes for it in ranks}) > 1:
        blind_spot = BlindSpot.DIFFERENT_PARAMETERS
    else:
        findings = _on_hosts(ranks, profile)
        if timed_slots := min(len(it.gpu_ms or ()) for it in ranks):
            on_gpus = _on_gpus(ranks, timed_slots, profile)
            # A late host explains its late GPU. But if only other GPUs are late, that host had time.
            late_on_gpus = {it.rank for it in on_gpus}
            if on_gpus:
                findings = [it for it in findings if it.rank in late_on_gpus] or on_gpus
        elif any(it.gpu_ms is not None for it in ranks):
            blind_spot = BlindSpot.UNTIMED_GPUS
    if usual is not None:
        explained_share = findings[0].share if findings else 0.0
        findings += _all_slower(profile, usual, explained_share)
    findings.sort(key=lambda it: it.share, reverse=True)
    return Comparison(findings, blind_spot, profile)


def _peers(count: int) -> slice:
    """Select at most PEERS_MAX ranks for a median. An odd stride meets all GPUs of a node."""
    return slice(None, None, math.ceil(count / PEERS_MAX) | 1)


def _profile(ranks: Sequence[RankWindow]) -> Profile:
    peers = ranks[_peers(len(ranks))]
    per_step = [_places_s(it) for it in peers]
    places = sorted({place for it in per_step for place in it})
    return Profile(
        mean_s=median_low(it.seconds / it.steps for it in peers),
        median_s=median_low(it.median_step_s for it in peers),
        places_s={place: median_low(it.get(place, 0.0) for it in per_step) for place in places},
    )


def _places_s(rank: RankWindow) -> dict[Place, float]:
    return {place: ms / 1e3 / rank.steps for place, ms in rank.places_ms}


def _most_grown(places_s: dict[Place, float], usual: Profile) -> tuple[Place | None, float]:
    """Return the place whose time per step exceeds the usual one the most, and by how much."""
    grown_s = {place: it - usual.places_s.get(place, 0.0) for place, it in places_s.items()}
    return max(grown_s.items(), key=lambda it: it[1], default=(None, 0.0))


class _Series:
    """One kind of time, such as the own time, for each rank and slot."""

    def __init__(self, slots_ms: Sequence[Sequence[int]], seconds: float) -> None:
        self._slots_ms = slots_ms
        self._peers_ms = slots_ms[_peers(len(slots_ms))]
        self.window_ms = 1e3 * seconds
        self._totals_ms = [sum(it) for it in slots_ms]
        self.median_ms = median_low(self._totals_ms)
        # By chance, the greatest of so many values is this many standard deviations above the rest.
        self._deviations = math.sqrt(2 * math.log(len(slots_ms)))

    def late(self) -> list[tuple[int, int]]:
        """Return each late rank's lead over the median in ms and its index, the greatest first."""
        deviation_ms = median_low(math.dist(it, [fmean(it)] * len(it)) for it in self._peers_ms)
        limit_ms = STRAGGLER_SHARE * self.window_ms + self._deviations * deviation_ms
        leads = ((total - self.median_ms, index) for index, total in enumerate(self._totals_ms))
        return sorted((it for it in leads if it[0] > limit_ms), reverse=True)

    def turns(self, sample_ms: int) -> tuple[float, dict[int, float]]:
        """Return the share of the time that is lost because the ranks take turns at being late.

        Also return how many ms the others have certainly waited for each rank, by its index.
        `sample_ms` is the error of one sample.
        """
        all_slots = len(self._slots_ms[0])
        slots = min(all_slots, max(SEARCHED_SLOTS_MIN, SEARCHED_VALUES_MAX // len(self._slots_ms)))
        of_all = itertools.islice(zip(*self._slots_ms, strict=False), slots)
        waits_ms: dict[int, float] = collections.defaultdict(float)
        for slot, of_peers in zip(of_all, zip(*self._peers_ms, strict=False), strict=False):
            most_ms = max(slot)
            usual_ms = median_low(of_peers)
            error_ms = self._deviations * math.sqrt((usual_ms + sample_ms) * sample_ms)
            if most_ms > usual_ms + error_ms:
                waits_ms[slot.index(most_ms)] += most_ms - usual_ms - error_ms
        if not waits_ms:
            return 0.0, waits_ms
        # What one rank alone explains is no uneven work.
        lead_ms = max(sum(self._slots_ms[index][:slots]) for index in waits_ms)
        lead_ms -= median_low(sum(it[:slots]) for it in self._peers_ms)
        lost_ms = sum(waits_ms.values()) - max(0, lead_ms)
        return min(1.0, lost_ms * all_slots / slots / self.window_ms), waits_ms


def _on_hosts(ranks: Sequence[RankWindow], profile: Profile) -> list[Finding]:
    series = _Series([it.own_ms for it in ranks], profile.mean_s * ranks[0].steps)
    late = series.late()
    findings = []
    for lead_ms, index in late[:PEERS_MAX]:
        rank = ranks[index]
        place, _ = _most_grown(_places_s(rank), profile)
        peaks_ms = 1e3 * (rank.seconds - rank.steps * rank.median_step_s)
        # A loader with several workers delivers in bursts, however steadily it falls behind.
        is_of_line = place is not None and place.cause is Cause.LINE
        finding = Finding(
            kind=_kind(lead_ms, peaks_ms) if is_of_line else FindingKind.LATE_RANK,
            share=min(1.0, lead_ms / series.window_ms),
            place=place,
            rank=rank.rank,
            late_ranks=len(late),
        )
        findings.append(finding)
    if findings:
        return findings

    share, waits_ms = series.turns(SAMPLE_MS)
    if share < STRAGGLER_SHARE:
        return []
    by_place_ms: dict[Place | None, float] = collections.defaultdict(float)
    for index, ms in waits_ms.items():
        by_place_ms[ranks[index].peak_place] += ms
    place = max(by_place_ms, key=by_place_ms.__getitem__)
    return [Finding(kind=FindingKind.UNEVEN_WORK, share=share, place=place)]


def _on_gpus(ranks: Sequence[RankWindow], timed_slots: int, profile: Profile) -> list[Finding]:
    slots_ms = [(it.gpu_ms or ())[:timed_slots] for it in ranks]
    series = _Series(slots_ms, profile.mean_s * ranks[0].window.steps_per_slot * timed_slots)
    late = series.late()
    findings = []
    for lead_ms, index in late[:PEERS_MAX]:
        # The host may run several steps ahead, so the durations of its steps say nothing here.
        total_ms = sum(slots_ms[index])
        finding = Finding(
            kind=_kind(lead_ms, peaks_ms=total_ms - timed_slots * median_low(slots_ms[index])),
            share=min(1.0, lead_ms / series.window_ms),
            place=_GPU,
            rank=ranks[index].rank,
            late_ranks=len(late),
            ratio=total_ms / max(1, series.median_ms),
        )
        findings.append(finding)
    if findings:
        return findings
    share, _ = series.turns(sample_ms=0)
    if share < STRAGGLER_SHARE:
        return []
    return [Finding(kind=FindingKind.UNEVEN_WORK, share=share, place=_GPU)]


def _kind(lead_ms: float, peaks_ms: float) -> FindingKind:
    """Tell a late rank from extra work. `peaks_ms` is what the steps took beyond their median."""
    return FindingKind.EXTRA_WORK if peaks_ms > lead_ms / 2 else FindingKind.LATE_RANK


def _all_slower(profile: Profile, usual: Profile, explained_share: float) -> list[Finding]:
    """Return a finding if the steps are slower than usual, beyond the share that others explain."""
    extra_s = profile.mean_s * (1 - explained_share) - usual.mean_s
    if extra_s < (SLOWER_RATIO - 1) * usual.mean_s:
        return []
    place, grown_s = _most_grown(profile.places_s, usual)
    if 2 * grown_s < extra_s:
        place = None
    # A few long steps are a validation or a save, unless their cause is known to come in bursts.
    comes_in_bursts = place is not None and place.cause is not Cause.LINE
    if profile.median_s < SLOWER_RATIO * usual.median_s and not comes_in_bursts:
        return []
    finding = Finding(
        kind=FindingKind.ALL_SLOWER,
        share=extra_s / profile.mean_s,
        place=place,
        ratio=profile.mean_s / usual.mean_s,
    )
    return [finding]
