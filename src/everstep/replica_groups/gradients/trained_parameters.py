"""Follows which parameters of a wrapped module are trained, and keeps their buckets and hooks.

Scripts freeze and unfreeze parameters, and GANs do so in every step. All members must freeze the
same ones. Each set of trained parameters has buckets of its own (buckets.py). Each Reducer
(reducer.py) has one `TrainedParameters`.

A script has *edited* a parameter if it begins with another flag than the last job's script did. Such
a flag replaces the checkpoint's. All others are the checkpoint's, since the loop may have set them.
"""

import operator
from collections.abc import Callable, Mapping

import torch
from torch.utils.hooks import RemovableHandle

from everstep.replica_groups.engine.loop.listeners import Listener
from everstep.replica_groups.engine.reductions.buckets import BUCKET_BYTES, Bucket, make_buckets
from everstep.torch_private.backward import put_last

_requires_grad = operator.attrgetter("requires_grad")


class TrainedParameters(Listener):
    """One module's parameters, of which those with `requires_grad` are trained."""

    def __init__(
        self, parameters: list[torch.nn.Parameter], on_gradient: Callable[[torch.Tensor], None]
    ) -> None:
        """A hooked parameter is passed to `on_gradient` whenever autograd has added to `.grad`."""
        self._parameters = parameters
        self._on_gradient = on_gradient
        # A cache of buckets. The key is the `requires_grad` flags of all parameters.
        self._buckets_for: dict[tuple[bool, ...], list[Bucket]] = {}
        self._reduce_dtypes: Mapping[int, torch.dtype] = {}
        self._bucket_bytes = BUCKET_BYTES
        self._hooked_ids: set[int] = set()
        self._hooks: list[RemovableHandle] = []
        # These are the flags before the first step, in this script and in the one that began the job.
        self._of_script = self.began_with = self.flags()
        self._has_begun = False

    def before_step_begins(self) -> None:
        """Allow for a script that freezes parameters after it has wrapped the module."""
        if not self._has_begun:
            self._has_begun = True
            self._of_script = self.began_with = self.flags()

    def buckets(self) -> list[Bucket]:
        """Return the buckets of the parameters that are trained now, and hook these parameters."""
        is_trained = tuple(map(_requires_grad, self._parameters))
        if is_trained not in self._buckets_for:
            trained = [parameter for parameter in self._parameters if parameter.requires_grad]
            for parameter in trained:
                self.hook(parameter)
            # The buckets get the flags, so that members can check that they froze the same layers.
            buckets = make_buckets(trained, is_trained, self._reduce_dtypes, self._bucket_bytes)
            for bucket in buckets:
                # Allocating GPU memory is cheap, but new host pages cost more than the copy into
                # them. So on the CPU a bucket keeps its buffer, as under torch's DDP.
                bucket.keeps_memory = bucket.parameters[0].is_cpu and not bucket.is_sharded
            self._buckets_for[is_trained] = buckets
        return self._buckets_for[is_trained]

    def reclaim_buffers(self) -> None:
        """Take back the buffers of which the script has no view left, to make room on a GPU.

        A buffer that is *shown* to the script has each `.grad` as a view, until `zero_grad()`.
        """
        for buckets in self._buckets_for.values():
            for bucket in buckets:
                bucket.reclaim_shown()

    def reduce_as(self, dtypes: Mapping[int, torch.dtype]) -> None:
        """Let the gradients of the parameters with these ids travel in these dtypes."""
        self._reduce_dtypes = dtypes
        self._buckets_for.clear()

    def resize_buckets(self, bucket_bytes: int) -> None:
        if bucket_bytes != self._bucket_bytes:
            self._bucket_bytes = bucket_bytes
            self._buckets_for.clear()

    def hook(self, parameter: torch.Tensor) -> None:
        if id(parameter) in self._hooked_ids:
            return
        self._hooked_ids.add(id(parameter))
        hook = parameter.register_post_accumulate_grad_hook(self._on_gradient)  # type: ignore[no-untyped-call]
        self._hooks.append(hook)

    def follow_scripts_hooks(self) -> None:
        """Move our hooks behind the script's, which also run first under torch's DDP."""
        put_last(self._hooks)

    def remove_hooks(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def flags(self) -> str:
        """Return a digit for each parameter: "1" if it is trained, and "0" if it is frozen."""
        return "".join("1" if parameter.requires_grad else "0" for parameter in self._parameters)

    def resume(self, flags: str, began_with: str) -> None:
        """Take over a checkpoint's flags, except for those that the script has edited."""
        each = zip(self._of_script, began_with, flags, strict=True)
        self.take_over("".join(saved if own == former else own for own, former, saved in each))
        self.began_with = self._of_script

    def take_over(self, flags: str) -> int:
        """Freeze and unfreeze as another member's `flags()` say. Return how many have changed."""
        each = zip(self._parameters, self.flags(), flags, strict=True)
        changes = [(parameter, flag) for parameter, own, flag in each if own != flag]
        for parameter, flag in changes:
            parameter.requires_grad_(flag == "1")
        return len(changes)
