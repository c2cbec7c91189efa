"""Warns of what `es.DistributedSampler(exact=True)` cannot reproduce, such as BatchNorm.

Each worker checks this once, in its first committed step.
"""

import logging

import torch

from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.divergence.weight_digest import digest_of_all
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.reductions.module_buffers import buffers_of
from everstep.torch_private.modules import is_persistent

log = logging.getLogger("everstep")

_NOT_COVERED = "exact=True does not cover %s (`everstep help exact runs`)"
_BUFFER = (
    "{name}, a buffer that each forward pass changes. Its value depends on which batches a group "
    "computes. Instead of BatchNorm, use GroupNorm or LayerNorm"
)
_SYNC_BATCH_NORM = (
    "SyncBatchNorm, whose result depends on which batches are computed at the same time"
)
_UNSEEDED = (
    "dropout in this loop, which takes all batches of a step before its first forward pass. Compute "
    "the i-th of them within `with sampler.seeded(i):`"
)
_HARDWARE = "different hardware: the job started on {job}, and this rank has {own}"


class ExactLimits:
    """Checks a process's first committed step for what `exact=True` does not cover.

    Any rank warns of different hardware. Only the first rank that is present logs other warnings.
    """

    def __init__(self, engine: EngineApi) -> None:
        self._engine = engine
        # The digest of each buffer before the first batch, or None if that has yet to come.
        self._buffers: dict[str, int] | None = None
        # Whether a forward pass had run by the time that a batch's seeding ended.
        self._has_seeded_forward = False
        self.is_done = False
        # The kind of device on which the job has begun, or "" before its first step.
        self.job_hardware = ""

    def batch_begins(self) -> None:
        """Before the first batch, record the buffers on the rank that would warn of a change."""
        if self._buffers is None:
            self._buffers = self._digests() if self._engine.is_first_rank_present() else {}

    def batch_ends(self) -> None:
        self._has_seeded_forward |= self._engine.iteration.has_forward

    def step_committed(self) -> None:
        """Log the warnings. The sampler calls this only while `is_done` is False."""
        self.is_done = True
        own = self._hardware()
        self.job_hardware = self.job_hardware or own
        if own != self.job_hardware:
            log.warning(_NOT_COVERED, _HARDWARE.format(job=self.job_hardware, own=own))
        if not self._engine.is_first_rank_present():
            return
        # If no forward pass ran while a batch was seeded, its dropout was not seeded either.
        if not self._has_seeded_forward:
            log.warning(_NOT_COVERED, _UNSEEDED)
        modules = self._engine.registry.modules.values()
        if any(isinstance(it, torch.nn.SyncBatchNorm) for top in modules for it in top.modules()):
            log.warning(_NOT_COVERED, _SYNC_BATCH_NORM)
        if self._buffers:
            now = self._digests()
            changed = [name for name, digest in self._buffers.items() if now.get(name) != digest]
            if changed:
                log.warning(_NOT_COVERED, _BUFFER.format(name=changed[0]))

    def _digests(self) -> dict[str, int]:
        return {
            f"{name}.{place.name}": digest_of_all([local_part(tensor.data)])
            for name, module in self._engine.registry.modules.items()
            for place in buffers_of(module)
            if (tensor := place.tensor()) is not None
            and is_persistent(place.owner, place.attribute)
        }

    def _hardware(self) -> str:
        """Return the name of the model's device. Two kinds of GPU may draw different numbers."""
        modules = self._engine.registry.modules.values()
        on_gpu = next((it for module in modules for it in module.parameters() if it.is_cuda), None)
        return "a CPU" if on_gpu is None else torch.cuda.get_device_name(on_gpu.device)
