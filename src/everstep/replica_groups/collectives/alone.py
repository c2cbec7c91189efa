"""A stand-in for torch's Gloo or NCCL group, for a quorum that has only one member.

gloo.py and nccl_group.py use it, so that a single member needs no connection and no communicator.
"""

from datetime import timedelta

from torch import Tensor


class Alone:
    """Stands in for torch's group when there is one member. Every operation is the identity."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> _Ended:  # noqa: ARG002
        return _Ended()

    def broadcast(self, tensors: list[Tensor], opts: object) -> _Ended:  # noqa: ARG002
        return _Ended()


class _Ended:
    """Stands in for a Work of torch's that has ended already."""

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:  # noqa: ARG002
        return True

    def is_completed(self) -> bool:
        return True
