"""Gives suspect batches to other groups, by letting groups change places (rule B2 of protocol.md).

After a group has failed with a batch, a retry on another group shows whether the data or the
machine is at fault.

Everstep's samplers and loaders assign batches by the groups' order. So two groups that change
places in that order draw each other's batches, and nothing else changes.
"""

from collections.abc import Collection, Mapping, Sequence

from everstep.core.types import MemberId


def reordered(
    order: Sequence[str], failed_at: Mapping[int, Collection[str]], members: Sequence[MemberId]
) -> list[str]:
    """Return an order in which no group gets a batch that it has failed with, if there is one.

    `order` has each member as text, and may still have dead ones. `failed_at` says for a place in
    that order which groups have failed with the batch that is dealt there.
    """
    group_of = {str(member): member.replica_id for member in members}
    shaky = {group for groups in failed_at.values() for group in groups}
    result = list(order)
    for place, failed in sorted(failed_at.items()):
        holder = group_of.get(result[place])
        if holder not in failed:
            continue
        partners = [
            other
            for other in (*range(place + 1, len(result)), *range(place))
            if result[other] in group_of
            and group_of[result[other]] not in failed
            and holder not in failed_at.get(other, ())
        ]
        if partners:
            # Two bad machines must not confirm each other, so one that has not failed is preferred.
            other = min(partners, key=lambda it: group_of[result[it]] in shaky)
            result[place], result[other] = result[other], result[place]
    return result
