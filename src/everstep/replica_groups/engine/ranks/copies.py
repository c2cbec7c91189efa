"""Keeps the copies of a module equal on the ranks of a replica group.

The copies begin with the weights of rank 0, and a part of the weights is compared after every step.
copied_gradients.py averages their gradients, and shared_buffers.py shares their buffers.
group_peers.py has the collectives among the ranks.
"""

import itertools
import logging
from collections.abc import Iterable, Sequence

import torch

from everstep.errors import ReplicasDiffer
from everstep.replica_groups.collectives.process_group import ReduceOp
from everstep.replica_groups.engine.divergence.comparison import Comparison, are_equal, extremes
from everstep.replica_groups.engine.divergence.findings import Conclusion
from everstep.replica_groups.engine.divergence.weight_digest import digest_of_all, in_batches
from everstep.replica_groups.engine.member.group_peers import GroupPeers
from everstep.replica_groups.engine.state.registry import Part, Registry
from everstep.state.layout import as_bytes
from everstep.torch_private.tensors import copy_each

# Tensors travel together, in pieces of at most this size.
PIECE_BYTES = 64 << 20

_COPIES_DIFFER = (
    "the ranks of a replica group hold copies of one model, and the copies now differ: {}. "
    "Usually the script changes weights or gradients on some ranks only, or uses each rank's own "
    "random numbers or data for that: do the same on all ranks. If the ranks are meant to hold "
    'different weights, write es.DistributedDataParallel(manager, model, ranks="parts"). If '
    "neither applies, test the machine's memory and GPUs."
)
_COPIES_OVERWRITTEN = (
    "the copies of the model in this replica group differ: %s. All ranks take rank 0's weights"
)

log = logging.getLogger("everstep")


class Copies:
    """The collectives among a group's ranks, and the comparison of the modules that they copy.

    Every rank of the group makes the same calls.
    """

    def __init__(self, group_peers: GroupPeers, comparison: Comparison) -> None:
        """The ranks compare their copies with the settings of the groups' `comparison`."""
        self.group_peers = group_peers
        self._copied = Registry()
        self.comparison = comparison.with_same_settings(self._copied)
        self._has_warned = False

    @property
    def is_open(self) -> bool:
        """False once the Manager has ended. If it starts again, it makes a new Copies object."""
        return not self.group_peers.is_closed

    def add(self, name: str, module: torch.nn.Module) -> None:
        """Compare this module's weights from now on, and get ready to average its gradients."""
        part = Part(name, module.state_dict, module.load_state_dict, module)
        self._copied.add(part, may_replace=True)
        # NCCL takes its buffers from the driver. torch's DDP connects at this point, too.
        for first in itertools.islice(module.parameters(), 1):
            with self.group_peers.collectives() as group:
                group.connect_gpu(first.device)

    def make_equal(self, module: torch.nn.Module) -> bool:
        """Give all ranks the weights of rank 0. Return whether any weight differed."""
        weights = list(module.parameters())
        if self._are_equal("the first weights", digest_of_all(weights)):
            return False
        self.share(weights)
        return True

    def share(self, tensors: Sequence[torch.Tensor | None]) -> None:
        """Broadcast the tensors from rank 0.

        A tensor is skipped if it is None on any rank, or if its size differs between the ranks.
        """
        if not tensors:
            return
        sizes = torch.tensor(
            [-1 if tensor is None else tensor.nbytes for tensor in tensors], device="cpu"
        )
        with self.group_peers.collectives() as group:
            sizes_by_rank = group.on_cpu.allgather(sizes)
            has_same_size_everywhere = (sizes_by_rank == sizes).all(dim=0).tolist()
        by_device: dict[torch.device, list[torch.Tensor]] = {}
        for tensor, is_shared in zip(tensors, has_same_size_everywhere, strict=True):
            if tensor is not None and is_shared and tensor.numel():
                # Writing through `.data` keeps a retained autograd graph valid for another pass.
                by_device.setdefault(tensor.device, []).append(tensor.data)
        for on_device in by_device.values():
            self.broadcast(on_device)

    def reduce(self, tensor: torch.Tensor, op: ReduceOp) -> torch.Tensor:
        """Return a script's own tensor, combined over the ranks."""
        combined = tensor.detach().clone(memory_format=torch.contiguous_format)
        with self.group_peers.collectives() as group:
            work = group.allreduce(combined, op, "manager.allreduce")
        self.group_peers.wait(work)
        return combined

    def compare(self, step: int) -> None:
        """Compare this step's part of the weights between the ranks.

        If they differ only by rounding, or the Manager has `on_difference="level"`, all ranks take
        the weights of rank 0. Any other difference raises ReplicasDiffer on all ranks.

        Call this after the step has committed and before the optimizer steps. If a rank's weights
        are wrong, the vote may replace them with another group's. Before the vote, this method
        would raise an error for that rank, and so prevent the repair.
        """
        if self._are_equal("the copies' weights", self.comparison.digest(step)):
            return
        names = [f"rank {rank}" for rank in range(self.group_peers.size)]
        with self.group_peers.collectives() as group:
            finding = self.comparison.investigate(group.on_cpu, step, names)
        if finding.conclusion is Conclusion.EQUAL:
            self.comparison.note_equal(step)
            return
        # `differing` has the ranks that differ from the majority, if there is a majority.
        odd_ranks = ", ".join(names[rank] for rank in finding.differing)
        what = f"{finding.what} ({odd_ranks})" if odd_ranks else finding.what
        # `levels_without_majority` is True if the Manager has `on_difference="level"`. Among copies
        # that setting allows overwriting, whether or not there is a majority.
        may_overwrite = (
            finding.conclusion is Conclusion.ROUNDING or self.comparison.levels_without_majority
        )
        if not may_overwrite:
            self.comparison.mark_checkpoints_as_bad(step)
            raise ReplicasDiffer(_COPIES_DIFFER.format(what))
        if self.group_peers.rank == 0 and not self._has_warned:
            self._has_warned = True
            log.warning(_COPIES_OVERWRITTEN, what)
        self.share(self.comparison.parameters())
        self.comparison.note_equal(step)

    def state_replaced(self) -> None:
        """Forget what was compared: the weights have come from a checkpoint or another group."""
        # Loading a state makes the Comparison forget its earlier comparisons. `levelled_at` is the
        # most recent step at which a difference by rounding was evened out, and None means never.
        self.comparison.load_state_dict({"levelled_at": None})

    def _are_equal(self, what: str, digest: int) -> bool:
        """Return whether all ranks have the same `digest`, a checksum of weights."""
        with self.group_peers.collectives() as group:
            digest_and_negation = extremes(digest)
            # `least` is an allreduce with MIN, and with `is_patient` it has no timeout. The MIN of
            # the negations gives the highest digest, so one allreduce finds both extremes.
            lowest, negated_highest = group.on_cpu.least(what, digest_and_negation, is_patient=True)
            return are_equal(lowest, negated_highest)

    def broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        """Send rank 0's tensors as bytes. All are on one device, and of one size on all ranks."""
        packed = [(tensor, tensor.contiguous()) for tensor in tensors]
        for pieces in in_batches((as_bytes(values) for _, values in packed), PIECE_BYTES):
            flat = torch.cat(pieces)
            with self.group_peers.collectives() as group:
                work = group.broadcast(flat)
            self.group_peers.wait(work)
            if self.group_peers.rank > 0:
                copy_each(pieces, torch.split(flat, [len(piece) for piece in pieces]))
        # A tensor that is not contiguous has received its values in a copy.
        for tensor, values in packed:
            if values is not tensor:
                tensor.copy_(values)
