"""Gathers all ranks' reports on their batches and errors, as after an abort or a group's death.

This exchange is an *inquiry*. All survivors get the same reports even if a group fails meanwhile,
so they blame the same batch or machine (diagnosis.py).
"""

from typing import NamedTuple

import msgspec

from everstep.core.batches.evidence import RankReport, Sample, of_group
from everstep.core.types import MemberId
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.reductions.gather import Gather, gather
from everstep.replica_groups.engine.step.stepper import Stepper

# The name of these operations. Members compare it, and error messages may show it.
INQUIRY = "an inquiry"
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[RankReport]).decode


class ExchangedReports(NamedTuple):
    rank_reports: list[RankReport]
    # The full members that have taken part.
    members: tuple[MemberId, ...]


def exchange_reports(
    own: RankReport, suspects: set[Sample], runtime: MemberRuntime, stepper: Stepper
) -> ExchangedReports | None:
    """Exchange the reports. Return None if the exchange is skipped, or the attempt ends."""
    ranks = [own]
    # A group of several ranks first gathers its own ranks' reports.
    if runtime.group_peers is not None:
        runtime.group_peers.check_same_place(INQUIRY)
        name = f"inquiry {stepper.current_beginning().attempt_id}"
        ranks = [_decode(each)[0] for each in runtime.group_peers.gather(_encode(ranks), name=name)]
    # Send only the reports that show a problem, or concern `suspects`: the samples of batches that
    # have failed earlier.
    relevant = of_group(ranks, suspects)
    content = _encode(relevant) if relevant else b""
    me = stepper.current_beginning().member
    # `reduce_optional` blocks like a collective, but needs no vote. If a member issues another
    # operation here, all members skip this one.
    values = gather(content, me, stepper.reduce_optional, INQUIRY, is_alike_in_group=True)
    if values is None:
        return None
    received = [rank_report for each in values.values() if each for rank_report in _decode(each)]
    return ExchangedReports(received, tuple(values))


def await_all(stepper: Stepper) -> None:
    """Wait until all groups have the reports. An earlier exit would repeat the exchange."""
    stepper.reduce_optional(Gather(b"", stepper.current_beginning().member, INQUIRY))
