"""The value types of process groups."""

import pytest

from everstep.core.types import QuorumId
from everstep.replica_groups.collectives.membership import Membership


@pytest.mark.parametrize(
    ("rank", "size", "timeout_s"),
    [(1, 1, 1.0), (-1, 1, 1.0), (0, 0, 1.0), (0, 1, 0.0), (0, 1, float("nan"))],
)
def test_a_membership_that_cannot_be_is_refused(rank: int, size: int, timeout_s: float) -> None:
    with pytest.raises(ValueError):
        Membership(quorum_id=QuorumId(1, 1), rank=rank, size=size, timeout_s=timeout_s)
