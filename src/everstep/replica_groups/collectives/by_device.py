"""A process group that serves both CPU and CUDA tensors, by joining two process groups into one.

A worker that trains on GPUs uses it between the replica groups, with a Gloo and an NCCL group.
"""

from torch import Tensor

from everstep.core.types import QuorumId
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.nccl import NcclProcessGroup
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.collectives.wires import Wires


class ProcessGroupByDevice(ReconfigurableProcessGroup):
    """Sends CUDA tensors over the group `cuda`, and all others over the group `cpu`.

    Votes, and the bytes that `configure` exchanges, go over `cpu`. There is no ordering between an
    operation on `cpu` and one on `cuda`. `cuda` must have been made `beside` the group `cpu`.
    """

    def __init__(self, cpu: ReconfigurableProcessGroup, cuda: NcclProcessGroup) -> None:
        self._cpu = cpu
        self._cuda = cuda

    def configure(self, membership: Membership, payload: bytes = b"") -> list[bytes]:
        payloads = self._cpu.configure(membership, payload)
        # NCCL cannot be interrupted while it connects. So it comes second, when the CPU group has
        # shown that all members are present.
        self._cuda.configure(membership)
        return payloads

    def confirm_results(self) -> None:
        if self.size > 1:
            self._cuda.confirm_results()

    def warm_up(self) -> None:
        self._cuda.warm_up()

    def abort(self, up_to: QuorumId) -> None:
        self._cpu.abort(up_to)
        self._cuda.abort(up_to)

    def release_previous(self) -> None:
        self._cpu.release_previous()
        self._cuda.release_previous()

    def allreduce(self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "") -> Work:
        return (self._cuda if tensor.is_cuda else self._cpu).allreduce(tensor, op, what)

    def all_to_all(self, received: Tensor, sent: Tensor, what: str | None) -> Work:
        return (self._cuda if sent.is_cuda else self._cpu).all_to_all(received, sent, what)

    @property
    def wires(self) -> Wires:
        return self._cpu.wires

    @property
    def membership(self) -> Membership | None:
        # `cuda` is configured last, so both groups have been built for its quorum.
        return self._cuda.membership

    def close(self) -> None:
        self._cpu.close()
        self._cuda.close()
