"""`manager.process_group`: a torch ProcessGroup across the replica groups, for code that needs one.

The members are the replica groups that train together. Each operation runs as an all-reduce of the
current step (engine/reductions/reduction_log.py). When a member fails, the operation is repeated
with the remaining members, and its result is the same on all of them.

The ranks of this process group stay the same within a step: a member's rank is its place among the
members that began the step. The quorum's ranks cannot be used, because a failure changes them. One
member's script might read its rank before the failure, and another's after it.
"""

import dataclasses
import datetime
import functools
import itertools
import logging
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import Tensor

from everstep.errors import ConfigError
from everstep.state.sharded import is_sharded
from everstep.torch_private.group_registry import (
    allow_get_rank,
    make_default_group,
    name_of_reduction,
    refuse_async_save,
    register_group,
)
from everstep.torch_private.modules import is_flattened
from everstep.torch_private.tracing import untraced

if TYPE_CHECKING:
    from everstep.replica_groups.engine.api import EngineApi
    from everstep.replica_groups.engine.step.script_reductions import AllReduce

# Gathers and broadcasts are all-reduces, too. Each member makes a table of zero bytes, with one
# *row* for each sender, and fills only its own row. The sum of these tables has all rows.
#
# Each row begins with a header of this length, which keeps the data behind it aligned for every
# dtype. The sender sets the header's first byte to 1. If it is 0 in the sum, the sender has failed.
_HEADER_BYTES = 16

SHARD_WITHIN_A_GROUP = (
    "To shard, do so within each replica group: call dist.init_process_group(), train in `with "
    "es.Manager() as manager:`, and leave torch's default group as it is (`everstep help sharded`)"
)
_SHARDED = (
    "FSDP has sharded the model over torch's default group, which spans the replica groups, so a "
    "part of the weights would be lost with each of them. "
)
_WITHIN_UPDATE = (
    "the optimizer calls a collective across the replica groups within step(): {name}. Such an "
    "optimizer usually divides its state among the ranks, and a part would be lost with each "
    "group. Use its single-device version. "
)

log = logging.getLogger("everstep")

_group_numbers = itertools.count()


@dataclasses.dataclass
class _WholeCall:
    """A call such as `all_gather_object`, whose collectives must all have the same senders."""

    # The headers of the rows in the call's first gather.
    senders: Tensor | None = None
    # A sender has failed or changed, so the call was interrupted.
    is_broken: bool = False


class MembersGroup(torch.distributed.ProcessGroup):
    """Runs torch's collectives between the replica groups. `send` and `recv` are not supported.

    `size()` is the number of members that the step was begun with, and `rank()` is this one's place
    among them. Every member must issue the same operations in the same order, on its training
    thread.

    If a member fails within the step, a gather returns the first surviving member's value in place
    of the missing one. Zeros would not do, since `all_gather_object` must unpickle each value. A
    broadcast, a scatter or an all-to-all that lacks the failed member's values aborts the step.
    """

    def __init__(self, engine: EngineApi, backend: str) -> None:
        # This form of the constructor needs no store. The rank and the size are placeholders,
        # since the methods of those names are overridden below.
        super().__init__(0, 1)
        self._engine: EngineApi = weakref.proxy(engine)
        self._name = f"everstep_{next(_group_numbers)}"
        self._has_warned = False
        self._is_nccl = "nccl" in backend.lower()
        self._whole_call: _WholeCall | None = None
        register_group(self, self._name)
        engine.while_running(allow_get_rank)

    def size(self) -> int:
        members, _ = self._engine.members()
        return max(1, len(members))

    def rank(self) -> int:
        members, me = self._engine.members()
        return members.index(me) if me in members else 0

    def make_default(self) -> None:
        """Make this torch's default group until the Manager ends, for code that takes no `group`.

        `dist.get_rank()` and `dist.get_world_size()` then follow the membership from step to step.
        Raises ConfigError if the replica group has several ranks, since this process group spans
        only one rank of each replica group. Nothing may be sharded over this group, so FSDP on it
        and a collective within `optimizer.step()` raise ConfigError too. An `all_reduce` there is
        only warned of.
        """
        _, ranks = self._engine.group_place()
        if ranks > 1:
            raise ConfigError(
                f"manager.process_group spans one of this replica group's {ranks} ranks, so it "
                "cannot represent all processes: start each process as its own replica group"
            )
        if torch.distributed.group.WORLD is not self:
            restore_previous_default = make_default_group(self)
            self._engine.at_end(restore_previous_default)

    def try_whole(self, call: Callable[[], object]) -> bool:
        """Make a call of several collectives. Break it off and return False if a sender changes.

        All members see the same senders, so all break off at the same collective.
        """
        whole_call = self._whole_call = _WholeCall()
        try:
            call()
        except Exception:
            # The exception's class says nothing, since torch's logger may raise one of its own.
            if not whole_call.is_broken:
                raise
        finally:
            self._whole_call = None
        return not whole_call.is_broken

    def _break_off_whole_call(self) -> None:
        """Leave the call that `try_whole` is making, if it is making one."""
        if self._whole_call is not None:
            self._whole_call.is_broken = True
            raise RuntimeError(
                "the membership changed during a call that consists of several collectives"
            )

    def _check_same_senders(self, table: Tensor) -> None:
        """Within `try_whole`, break the call off if this gather's senders are not the first's."""
        if self._whole_call is None:
            return
        senders = table[:, :_HEADER_BYTES]
        if self._whole_call.senders is None:
            self._whole_call.senders = senders
        elif not torch.equal(senders, self._whole_call.senders):
            self._break_off_whole_call()

    # torch's C++ side calls them by these names.
    getSize = size  # noqa: N815
    getRank = rank  # noqa: N815

    def getBackendName(self) -> str:  # noqa: N802 - torch's name
        return "everstep"

    def getGroupName(self) -> str:  # noqa: N802 - torch's name
        return self._name

    @property
    def _device_types(self) -> list[torch.device]:
        """The device on which torch and other libraries put the tensors for this group."""
        refuse_async_save()
        # Every group also takes CPU tensors, so pickled objects need no GPU memory.
        is_for_objects = self._whole_call is not None
        uses_gpu = self._is_nccl and not is_for_objects and torch.cuda.is_available()
        return [torch.device("cuda" if uses_gpu else "cpu")]

    def _get_backend(self, device: torch.device) -> Any:
        """Return this group for a device that it lists, since it has no separate backend."""
        if torch.device(device.type) in self._device_types:
            return self
        return super()._get_backend(device)

    # ---- the operations; torch's overloads that take no `opts` are not implemented
    # After a graph break, torch.compile would trace them, and fail at the first use of `self`.

    @untraced
    def allreduce(self, tensors: Any, opts: Any = None) -> Work:  # type: ignore[override]
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        op = "sum" if opts is None else name_of_reduction(opts)
        if any(tensor.is_sparse for tensor in tensors):
            raise ConfigError(
                "dist.all_reduce() of a sparse tensor is not supported: reduce `tensor.to_dense()`"
            )
        return Work([self._reduce(tensor, op, "all_reduce") for tensor in tensors], tensors)

    allreduce_coalesced = allreduce

    @untraced
    def reduce(self, tensors: Any, opts: Any = None) -> Work:  # type: ignore[override]
        """Run an all-reduce whose result only the root keeps."""
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        _, my_rank = self._begin_step()
        is_root = my_rank == (0 if opts is None else opts.rootRank)
        return self.allreduce(tensors if is_root else [it.detach().clone() for it in tensors], opts)

    @untraced
    def broadcast(self, tensors: Any, opts: Any = None) -> Work:  # type: ignore[override]
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        members, my_rank = self._begin_step()
        root = 0 if opts is None else opts.rootRank
        # Each tensor becomes a table of one row, which only the root fills.
        tables = [
            _make_rows(1, tensor, filled_row=0 if my_rank == root else None) for tensor in tensors
        ]

        def copy_results() -> None:
            if not all(_is_filled(table[0]) for table in tables):
                self._abort_for_missing(members[root], "broadcast")
                self._break_off_whole_call()
                return
            for table, tensor in zip(tables, tensors, strict=True):
                _copy_rows(table, [tensor])

        return Work(
            [self._reduce(table, "sum", "broadcast") for table in tables], tensors, copy_results
        )

    @untraced
    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:  # noqa: ARG002
        members, my_rank = self._begin_step()
        works = []
        for parts, source in zip(outputs, inputs, strict=True):
            _check_count(len(parts), members)
            _check_room(parts[my_rank], source, "all_gather")
            # The members' tensors may differ in size, but their tables must not.
            longest = max(part.nbytes for part in parts)
            works.append(
                self._gather(source, functools.partial(_copy_rows, outputs=parts), longest)
            )
        return Work(works, outputs)

    @untraced
    def all_gather_single(self, output: Tensor, source: Tensor, opts: Any = None) -> Work:  # noqa: ARG002
        """As with NCCL, `output` may have any shape that has the right number of elements."""
        members, _ = self._begin_step()
        _check_room(output, source, "all_gather", len(members))

        def copy_results(table: Tensor) -> None:
            content = _contents_of(table)[:, : source.nbytes].contiguous()
            output.copy_(content.view(-1).view(output.dtype).view(output.shape))

        return Work([self._gather(source, copy_results)], [output])

    @untraced
    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        pairs = zip(outputs, inputs, strict=True)
        return Work([self.all_gather_single(*pair, opts) for pair in pairs], outputs)

    @untraced
    def allgather_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        """`outputs` has a list for each member here, whereas `allgather` has one for each input."""
        return self.allgather(list(zip(*outputs, strict=True)), inputs, opts)

    def _gather(
        self, source: Tensor, copy_results: Callable[[Tensor], None], min_bytes: int = 0
    ) -> Work:
        """Start to gather a table. The wait passes it to `copy_results`."""
        members, my_rank = self._begin_step()
        table = _make_rows(len(members), source, my_rank, min_bytes)

        def check_and_copy() -> None:
            self._check_same_senders(table)
            copy_results(table)

        return Work([self._reduce(table, "sum", "all_gather")], [], check_and_copy)

    @untraced
    def gather(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:  # type: ignore[override]
        """This is an all-gather whose result only the root keeps."""
        members, _ = self._begin_step()
        # Only the root passes outputs. The other members gather into these scratch tensors.
        scratch = [[torch.empty_like(tensor) for _ in members] for tensor in inputs]
        return self.allgather(outputs if any(map(len, outputs)) else scratch, inputs, opts)

    @untraced
    def gather_single(self, output: Tensor, source: Tensor, opts: Any = None) -> Work:
        is_root = self.rank() == (0 if opts is None else opts.rootRank)
        return self.gather(
            [_split_elements(output, self.size()) if is_root else []], [source], opts
        )

    @untraced
    def scatter(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:  # type: ignore[override]
        """This is a broadcast of all parts, of which each member keeps its own."""
        members, my_rank = self._begin_step()
        root = 0 if opts is None else opts.rootRank
        (output,) = outputs
        # Only the root has inputs. The others need just a stack of the right shape to receive into.
        parts = inputs[0] if my_rank == root else [output] * len(members)
        _check_count(len(parts), members)
        stack = torch.stack([part.detach().reshape(output.shape) for part in parts])
        broadcast = self.broadcast([stack], opts)
        return Work([broadcast], outputs, lambda: output.copy_(stack[my_rank]))

    @untraced
    def alltoall(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:  # noqa: ARG002
        """Every member receives all parts, and keeps its own. The parts may differ in size."""
        members, my_rank = self._begin_step()
        _check_count(len(inputs), members)
        _check_count(len(outputs), members)
        # All members' tables must have the same shape, so they first agree on the longest part.
        longest = torch.tensor([max(part.nbytes for part in inputs)], device="cpu")
        self._reduce(longest, "max", "all_to_all").wait()
        # There is a table for each receiver, with a row for each sender.
        tables = torch.stack(
            [
                _make_rows(len(members), part, filled_row=my_rank, min_bytes=int(longest))
                for part in inputs
            ]
        )

        def copy_results() -> None:
            for member, row, output in zip(members, tables[my_rank], outputs, strict=True):
                if _is_filled(row):
                    _copy_rows(row.unsqueeze(0), [output])
                else:
                    output.zero_()
                    self._abort_for_missing(member, "send its part")

        return Work([self._reduce(tables, "sum", "all_to_all")], outputs, copy_results)

    @untraced
    def all_to_all_single(
        self,
        output: Tensor,
        source: Tensor,
        output_sizes: list[int],
        source_sizes: list[int],
        opts: Any = None,
    ) -> Work:
        members, _ = self._begin_step()
        size = len(members)
        outputs = torch.split(output, output_sizes) if output_sizes else _split_evenly(output, size)
        inputs = torch.split(source, source_sizes) if source_sizes else _split_evenly(source, size)
        return self.alltoall(outputs, inputs, opts)

    def send(self, *_: object) -> NoReturn:
        raise ConfigError(
            "this process group does not support send and recv, since all groups must take part "
            "in each operation of a step: let every group call "
            "dist.broadcast(tensor, src, group=...) instead"
        )

    recv = recv_anysource = send  # type: ignore[assignment]

    @untraced
    def reduce_scatter(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:  # type: ignore[override]
        members, my_rank = self._begin_step()
        op = "sum" if opts is None else name_of_reduction(opts)
        for parts, output in zip(inputs, outputs, strict=True):
            _check_count(len(parts), members)
            _check_room(output, parts[my_rank], "reduce_scatter")
        # The parts may differ in size.
        flats = [torch.cat([part.detach().reshape(-1) for part in parts]) for parts in inputs]

        def copy_results() -> None:
            for output, flat, parts in zip(outputs, flats, inputs, strict=True):
                begin = sum(part.numel() for part in parts[:my_rank])
                output.copy_(flat[begin : begin + output.numel()].view(output.shape))

        return Work(
            [self._reduce(flat, op, "reduce_scatter") for flat in flats], outputs, copy_results
        )

    @untraced
    def reduce_scatter_single(self, output: Tensor, source: Tensor, opts: Any = None) -> Work:
        return self.reduce_scatter_single_coalesced([output], [source], opts)

    @untraced
    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Work:
        parts = [_split_elements(source, self.size()) for source in inputs]
        return self.reduce_scatter(outputs, parts, opts)

    def _start_coalescing(self, *_: object) -> NoReturn:
        raise ConfigError(
            "this process group does not support batch_isend_irecv(), or a coalescing manager with "
            "a device: call the collectives one by one, and dist.broadcast() in place of send and recv"
        )

    @untraced
    def barrier(self, opts: Any = None) -> Work:  # noqa: ARG002
        token = torch.zeros(1, device="cpu")
        return Work([self._reduce(token, "sum", "barrier")], [token])

    def _reduce(self, tensor: Tensor, op: str, name: str) -> AllReduce:
        """Start the all-reduce behind an operation. `name` is that of torch's function."""
        if objection := self._objection_to(name):
            # An optimizer that only reduces a norm is safe.
            if name not in ("all_reduce", "barrier"):
                raise ConfigError(objection)
            if not self._has_warned:
                self._has_warned = True
                log.warning("%s", objection)
        return self._engine.allreduce(tensor, op=op)

    def _objection_to(self, name: str) -> str:
        """Return why this operation is unsafe if an optimizer makes it on the default group."""
        engine = self._engine
        is_default = type(torch.distributed.group.WORLD) is type(self)
        if is_default and engine.is_updating and engine.settings().lighthouse:
            return _WITHIN_UPDATE.format(name=name) + SHARD_WITHIN_A_GROUP
        return ""

    def _abort_for_missing(self, member: object, task: str) -> None:
        """Make the step abort, because the values of a failed member are missing."""
        self._engine.report_error(
            RuntimeError(f"{member}, which was supposed to {task}, has failed")
        )

    def _begin_step(self) -> tuple[Sequence[object], int]:
        """Begin a step unless one is open. Return the step's members, and this member's rank."""
        self._engine.begin_work(is_for_reduction=True)
        members, _ = self._engine.members()
        return members, self.rank()


def does_default_group_span_job() -> bool:
    return issubclass(type(torch.distributed.group.WORLD), MembersGroup)


def refuse_shards_across_groups(parameters: Iterable[Tensor]) -> None:
    """Raise ConfigError if FSDP has sharded parameters while a MembersGroup is the default."""
    if does_default_group_span_job() and any(map(_is_shard, parameters)):
        raise ConfigError(_SHARDED + SHARD_WITHIN_A_GROUP)


def _is_shard(parameter: Any) -> bool:
    if not is_sharded(parameter):
        return is_flattened(parameter)
    mesh = parameter.device_mesh
    return any(
        isinstance(mesh.get_group(dimension), MembersGroup) and not placement.is_replicate()
        for dimension, placement in enumerate(parameter.placements)
    )


def _split_evenly(tensor: Tensor, size: int) -> list[Tensor]:
    """Split a tensor along its first dimension into one part for each member."""
    if len(tensor) % size:
        raise ConfigError(
            f"a tensor with {len(tensor)} rows cannot be split evenly among {size} members"
        )
    return list(tensor.tensor_split(size))


def _split_elements(tensor: Tensor, size: int) -> list[Tensor]:
    """Split a tensor into one part for each member, whatever its shape, as NCCL does."""
    return _split_evenly(tensor.view(-1) if tensor.is_contiguous() else tensor, size)


def _check_room(output: Tensor, source: Tensor, name: str, senders: int = 1) -> None:
    if output.nbytes != senders * source.nbytes:
        raise ConfigError(
            f"dist.{name}() has {source.numel()} elements of {source.dtype} from {senders} of the "
            f"ranks, but the output has {output.numel()} of {output.dtype}: they must match"
        )


def _check_count(count: int, members: Sequence[object]) -> None:
    if count != len(members):
        raise ConfigError(
            f"got {count} tensors for {len(members)} members: call process_group.size() in each "
            "step, since it can change. With this process group, torch's DDP needs init_sync=False "
            "and find_unused_parameters=True (`everstep help process-groups`)"
        )


class Work(torch.distributed.Work):
    """An operation's Work handle. After `wait`, the outputs are filled or the step will abort."""

    def __init__(
        self,
        handles: Sequence[AllReduce | Work],
        outputs: Any,
        copy_results: Callable[[], object] = lambda: None,
    ) -> None:
        super().__init__()
        self._handles = handles
        self._outputs = outputs
        self._copy_results: Callable[[], object] | None = copy_results

    @untraced
    def wait(self, timeout: datetime.timedelta | None = None) -> bool:  # noqa: ARG002
        for handle in self._handles:
            handle.wait()
        copy_results, self._copy_results = self._copy_results, None
        if copy_results is not None:
            with torch.no_grad():
                copy_results()
        return True

    @untraced
    def get_future(self) -> Any:
        """Wait for the operation, and return a future that is complete."""
        self.wait()
        # With its GPUs named, the future makes whichever stream uses it wait for the current one.
        gpus = {it.device for it in self._outputs if isinstance(it, Tensor) and it.is_cuda}
        future: torch.futures.Future[Any] = torch.futures.Future(devices=list(gpus))
        future.set_result(self._outputs)
        return future


def _make_rows(count: int, tensor: Tensor, filled_row: int | None, min_bytes: int = 0) -> Tensor:
    """Return `count` rows of zeros, with the tensor's bytes in `filled_row` unless that is None.

    Each member fills only its own row. So a sum over the members gathers tensors of any dtype.
    """
    content = (
        tensor.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)
    )
    data_bytes = max(min_bytes, len(content))
    # Pad the data to a multiple of _HEADER_BYTES, so that the next row is aligned too.
    padding = -data_bytes % _HEADER_BYTES
    rows = content.new_zeros(count, _HEADER_BYTES + data_bytes + padding)
    if filled_row is not None:
        rows[filled_row, 0] = 1
        rows[filled_row, _HEADER_BYTES : _HEADER_BYTES + len(content)] = content
    return rows


def _is_filled(row: Tensor) -> bool:
    """Return whether the row's sender has filled it. A failed member's row has only zeros."""
    return bool(int(row[0]))


def _contents_of(rows: Tensor) -> Tensor:
    """Return the rows without their headers. A failed member's gets the first filled row's bytes.

    This does not make the host wait for a GPU.
    """
    contents = rows[:, _HEADER_BYTES:]
    if len(rows) > 1:
        first_filled = contents.index_select(0, rows[:, 0].argmax(0, keepdim=True))
        torch.where(rows[:, :1] != 0, contents, first_filled, out=contents)
    return contents


def _copy_rows(rows: Tensor, outputs: Sequence[Tensor]) -> None:
    for content, output in zip(_contents_of(rows), outputs, strict=True):
        output.copy_(content[: output.nbytes].view(output.dtype).view(output.shape))
