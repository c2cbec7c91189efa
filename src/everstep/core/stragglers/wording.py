"""Puts the result of a measurement into words, for `everstep stragglers` and for the status."""

from collections.abc import Mapping

from everstep.core.stragglers.comparison import BlindSpot, Finding, FindingKind
from everstep.core.stragglers.measurement import Result
from everstep.core.stragglers.messages import Cause, NodeClocks, Place

# The clocks of this many nodes are shown, the slowest first.
NODES_SHOWN_MAX = 16
# The place with most own time is shown if it takes at least this share of a step.
MAIN_SHARE_MIN = 0.1

_BLIND_SPOTS = {
    BlindSpot.DIFFERENT_PARAMETERS: (
        "The ranks hold different parameters, as in a pipeline, so Everstep cannot tell whether "
        "one of them is late."
    ),
    BlindSpot.UNTIMED_GPUS: (
        "Everstep cannot tell whether a GPU is slow: it can time GPUs under DDP, but not under FSDP."
    ),
}
_REMEDIES = {
    Cause.LOADER: "Give the DataLoader more workers, and check the storage that it reads.",
    Cause.GARBAGE_COLLECTION: (
        "Call gc.disable() before the loop, and gc.collect() at the same steps on all ranks."
    ),
}


def describe(finding: Finding) -> str:
    """Say what slows the job down, what that costs, and what the cause is."""
    cost = _percent(finding.share)
    match finding.kind:
        case FindingKind.LATE_RANK:
            text = (
                f"rank {finding.rank} on {finding.node} holds up the others, which wait for {cost} "
                f"of each step. {_cause_of_rank(finding)}"
            )
            if finding.late_ranks > 1:
                text += f" In all, {finding.late_ranks:,} ranks are late."
            return text
        case FindingKind.EXTRA_WORK:
            return (
                f"rank {finding.rank} has extra work in some steps, which costs {cost} of the time. "
                f"{_cause_of_rank(finding)}"
            )
        case FindingKind.UNEVEN_WORK:
            where = f" They spend that time {_where(finding.place)}." if finding.place else ""
            return (
                "the work is uneven: the ranks take turns at being late, which costs at least "
                f"{cost} of the time.{where}"
            )
        case FindingKind.ALL_SLOWER:
            slower = f"steps take {finding.ratio:.1f} times as long as usual"
            if finding.place is None:
                return f"{slower}. No cause shows in Python, so it may be a GPU or the network."
            return f"{slower}. Most or all ranks spend that time {_where(finding.place)}."


def remedy(finding: Finding, exclude_command: str) -> str:
    """Say what to do. `exclude_command` replaces the finding's node, or is "" for a lone node."""
    if finding.place is not None and finding.place.cause in _REMEDIES:
        return _REMEDIES[finding.place.cause]
    match finding.kind:
        case FindingKind.LATE_RANK:
            check = "If that rank has no more work than the others, check its machine."
            return f"{check} To replace it, run `{exclude_command}`" if exclude_command else check
        case FindingKind.EXTRA_WORK:
            return (
                "Most steps are on time, so no machine is to blame. Do that work less often, or in "
                "the background."
            )
        case FindingKind.UNEVEN_WORK:
            return "No machine is to blame. Give all ranks batches of similar size in each step."
        case FindingKind.ALL_SLOWER if finding.place is None:
            return "Profile a few steps with torch.profiler."
        case FindingKind.ALL_SLOWER:
            return "Check that code, and what it reads or writes."


def about_no_finding(result: Result) -> str:
    """Say what was measured in a job without a finding."""
    if not result.sampled_ranks:
        return "nothing was measured."
    lead = "no cause was found" if limits(result) else "no rank holds up the others"
    text = f"{lead}. A step takes {result.step_s:.3g} s."
    if result.main_place is not None and result.main_share >= MAIN_SHARE_MIN:
        where = _where(result.main_place)
        text += f" Most ranks spend {_percent(result.main_share)} of it {where}."
    return text


def limits(result: Result) -> list[str]:
    """Return a sentence for each thing that the measurement could not see."""
    sentences = [_BLIND_SPOTS[result.blind_spot]] if result.blind_spot else []
    if (unsampled := result.ranks - result.sampled_ranks) > 0:
        why = result.why_unsampled or "they have not reported the same optimizer steps in time"
        sentences.append(f"{unsampled:,} of {result.ranks:,} ranks could not be sampled: {why}.")
    return sentences


def about_clocks(clocks: Mapping[str, NodeClocks]) -> list[str]:
    """Return a line for each node. Those with throttled GPUs or low clocks come first."""

    def slowest_first(machine: str) -> tuple[bool, float, str]:
        gpus = clocks[machine].gpus
        share = min((it.mhz / max(1, it.max_mhz) for it in gpus), default=1.0)
        return not any(it.throttled_by for it in gpus), share, machine

    shown = sorted(clocks, key=slowest_first)[:NODES_SHOWN_MAX]
    lines = [f"{machine}: {_clocks_of(clocks[machine])}" for machine in shown]
    if len(clocks) > len(shown):
        lines.append(f"and {len(clocks) - len(shown):,} more nodes, which --json lists")
    return lines


def _clocks_of(node: NodeClocks) -> str:
    if not node.gpus:
        return node.error
    speeds = ", ".join(str(it.mhz) for it in node.gpus)
    throttled = [
        f"GPU {it.index} is throttled ({', '.join(it.throttled_by)})"
        for it in node.gpus
        if it.throttled_by
    ]
    clocks = f"{speeds} of {max(it.max_mhz for it in node.gpus)} MHz"
    return "; ".join([clocks, *(throttled or ["no GPU is throttled"])])


def _cause_of_rank(finding: Finding) -> str:
    if finding.place is None:
        return "No cause shows in Python."
    if finding.place.cause is Cause.GPU:
        return f"Its GPU takes {finding.ratio:.1f} times as long as the others for its gradients."
    return f"It spends that time {_where(finding.place, whose='its')}."


def _where(place: Place, whose: str = "the") -> str:
    match place.cause:
        case Cause.LINE:
            return f"at {place.line}"
        case Cause.LOADER:
            return f"at {place.line}, waiting for {whose} DataLoader"
        case Cause.GARBAGE_COLLECTION:
            return "in Python's garbage collection"
        case Cause.GPU:
            return "on the GPU"


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"
