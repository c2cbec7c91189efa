"""The reconfigurable process group over NCCL, and the checks that NCCL can be used safely.

engine/member/runtime.py and within_group.py make this process group for tensors on a GPU. It
builds an NCCL communicator for each quorum (rebuilt.py). nccl_group.py has that communicator and
its abort.

By default, torch ends the whole process when a peer has died. `check_nccl` explains how that is
prevented.

This has run on emulated GPUs only (docs/guides/gpu.md).
"""

from collections.abc import Mapping

import torch

from everstep.errors import ConfigError, PeerLost
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.nccl_gpu import Gpu, free_cache
from everstep.replica_groups.collectives.nccl_group import HELPER_NAME, NcclGroup
from everstep.replica_groups.collectives.process_group import ReconfigurableProcessGroup
from everstep.replica_groups.collectives.rebuilt import RebuiltProcessGroup

_TRUE_VALUES = ("1", "true", "t", "y", "yes")
# NCCL chooses its algorithm by the tensor's size, and connects each algorithm at its first use. It
# then takes that algorithm's buffers from the driver. So the warm-up tries several sizes, up to
# that of a full bucket of gradients.
WARM_UP_BYTES = (4 << 10, 64 << 10, 1 << 20, 25 << 20)


class NcclProcessGroup(RebuiltProcessGroup):
    """The process group for tensors on `device`, this process's own GPU.

    A group of one member needs no NCCL. `uses_nccl_when_alone` builds a communicator for it anyway,
    which is how to try NCCL on one GPU.

    `beside` is a process group of the same members, which is always configured before this one.
    The members then find each other over its *wires*, the plain TCP connections that carry the
    votes. `confirm_results` needs those: it makes a result count only once it is complete on every
    member.

    The constructor raises ConfigError if NCCL cannot work, or would end the process when a peer
    dies. For that check, `environ` has the process's original TORCH_* variables. (The Manager sets
    some of them itself: see `check_nccl`.)

    `abort` returns at once, and the `wait` of an aborted operation raises at once. Its kernel may
    write to the tensor until the next `configure` returns.
    """

    def __init__(
        self,
        device: torch.device,
        *,
        environ: Mapping[str, str],
        uses_nccl_when_alone: bool = False,
        beside: ReconfigurableProcessGroup | None = None,
    ) -> None:
        check_nccl(device, environ)
        gpu = Gpu(device=device, uses_nccl_when_alone=uses_nccl_when_alone)

        def new_group(membership: Membership) -> NcclGroup:
            votes = beside.wires if beside is not None and membership.size > 1 else None
            return NcclGroup(membership, gpu, votes)

        super().__init__(new_group, HELPER_NAME)
        self._device = device

    def confirm_results(self) -> None:
        assert isinstance(self._current, NcclGroup), "an operation before the first configure"
        self._current.confirm_results()

    def warm_up(self) -> None:
        if self.size == 1:
            return
        for length in WARM_UP_BYTES:
            bucket = torch.zeros(length // 4, dtype=torch.float32, device=self._device)
            try:
                work = self.allreduce(bucket)
            except PeerLost:
                # torch's cache may hold the memory that NCCL has asked for. The next quorum tries
                # again.
                free_cache(self._device)
                raise
            work.wait()

    @property
    def torch_group(self) -> object:
        """torch's own group of the current quorum.

        Operations issued on it directly are not tracked. After an abort their output may be
        garbage, and nothing tells the caller so.
        """
        assert isinstance(self._current, NcclGroup), "an operation before the first configure"
        return self._current.torch_group


def check_nccl(device: torch.device, environ: Mapping[str, str]) -> None:
    """Raise ConfigError with a remedy, unless NCCL works here and survives a peer's death.

    torch's watchdog thread ends the process when a peer has died. With
    TORCH_NCCL_ASYNC_ERROR_HANDLING=0, which `manager_settings` in settings/config.py sets, it only
    writes that to the log. With TORCH_NCCL_BLOCKING_WAIT there is no watchdog to see the error.
    """
    if not torch.distributed.is_nccl_available():
        raise ConfigError(
            f"nccl was requested, but this torch ({torch.__version__}) was built without it: "
            "install a CUDA build of torch, or use gloo"
        )
    if device.type != "cuda" or not torch.cuda.is_available():
        what = "no GPU can be used here" if device.type == "cuda" else f"{device} is not a GPU"
        raise ConfigError(
            f"nccl was requested, but {what}: check nvidia-smi and CUDA_VISIBLE_DEVICES, or use "
            "gloo"
        )
    check_environment(environ)


def check_environment(environ: Mapping[str, str]) -> None:
    """Raise ConfigError for a variable that makes a peer's death fatal to this process."""
    if (value := environ.get("TORCH_NCCL_BLOCKING_WAIT", "")).lower() in _TRUE_VALUES:
        raise ConfigError(
            f"TORCH_NCCL_BLOCKING_WAIT={value} makes torch terminate this process or hang when a "
            "peer dies: unset it"
        )
