"""Reads and sets the state on which a loader's batches depend, apart from its position.

A loader draws its seeds and its order from random number generators. So an in-memory checkpoint has
their states from when the epoch began, and a resume sets them before it calls `iter(loader)` again.
`Inputs` is such a record, and `Leftovers` is what carries over to the next epoch.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

import msgspec

from everstep.memory.loaders.libraries import create_collators_generator, is_mosaic_dataset
from everstep.memory.loaders.reader_bookmark import Inputs, Leftovers
from everstep.state.datasets_nodes import is_hugging_face_stream
from everstep.state.objects import Objects
from everstep.state.packing import pack, unpack
from everstep.state.random_state import generators_in, get_states, set_states
from everstep.state.stateful import has_state_dict

NESTED_SAMPLERS_MAX = 8


class Parts:
    """The sampler, dataset and collate_fn of one loader."""

    def __init__(self, loader: Any, objects: Objects, *, state_owner: object = None) -> None:
        """`state_owner` is a part whose `state_dict()` the caller saves and loads itself."""
        self._loader = loader
        self._objects = objects
        self._dataset = dataset = getattr(loader, "dataset", loader)
        samplers = samplers_of(loader)
        parts = [*samplers, *(getattr(loader, it, None) for it in ("dataset", "collate_fn"))]
        # The script has also passed these parts to its MemoryCheckpointer.
        self.given = [
            it
            for it in objects.by_name.values()
            if has_state_dict(it) and any(it is part for part in parts)
        ]
        # `get` and `set` handle the `state_dict()` of these parts. A Hugging Face stream is not
        # among them, since it would apply a loaded state to all later epochs.
        self._loaded = [
            it for it in self.given if it is not state_owner and not is_hugging_face_stream(it)
        ]
        # A script that resumes by itself may wrap the sampler, which must not change the names.
        named = {f"sampler{depth}": it for depth, it in enumerate(reversed(samplers))}
        self._samplers = named
        create_collators_generator(loader)
        self.find_generators()
        self.initial_generators = get_states(self._own_generators)
        with_dataset = named | {"dataset": dataset}
        self._with_epoch = {
            name: it for name, it in with_dataset.items() if hasattr(it, "set_epoch")
        }

    def find_generators(self) -> None:
        """Look for the loader's own generators. Call this again after adding one."""
        self._own_generators = generators_in(**self._samplers, loader=self._loader)

    def get(self) -> Inputs:
        epochs = {name: getattr(it, "epoch", None) for name, it in self._with_epoch.items()}
        return Inputs(
            generators=get_states(self._generators()),
            sources=[pack(part.state_dict()) for part in self._loaded],
            epochs={name: epoch for name, epoch in epochs.items() if type(epoch) is int},
        )

    def get_at_opening(self) -> Inputs:
        """Do as `get`, just before `iter(loader)`. Mosaic's dataset adds its own epoch counter."""
        next_epoch = self._dataset.next_epoch if is_mosaic_dataset(self._dataset) else None
        return msgspec.structs.replace(self.get(), next_epoch=next_epoch)

    def set(self, inputs: Inputs) -> None:
        for name, part in self._with_epoch.items():
            if name in inputs.epochs and getattr(part, "epoch", None) != inputs.epochs[name]:
                part.set_epoch(inputs.epochs[name])
        if inputs.next_epoch is not None:
            self._dataset.next_epoch = inputs.next_epoch
        for part, state in zip(self._loaded, inputs.sources, strict=True):
            # Some samplers apply a loaded state to their next pass, so none is loaded needlessly.
            if pack(part.state_dict()) != state:
                part.load_state_dict(unpack(state))
        set_states(self._generators(), inputs.generators)

    def leftovers(self) -> Leftovers:
        next_epoch = self.get_at_opening().next_epoch
        return Leftovers(generators=get_states(self._own_generators), next_epoch=next_epoch)

    def set_leftovers(self, leftovers: Leftovers) -> None:
        set_states(self._own_generators, leftovers.generators)
        if leftovers.next_epoch is not None:
            self._dataset.next_epoch = leftovers.next_epoch

    def length(self) -> int | None:
        """Return `len(loader)`, if it has one. A sampler may draw random numbers to compute it."""
        try:
            with self.preserved():
                return len(self._loader)
        except Exception:
            # The script may never call `len()`, and an endless sampler raises what it likes.
            return None

    @contextlib.contextmanager
    def preserved(self) -> Iterator[None]:
        """Restore the random states, epochs and states of the parts when the block ends."""
        before = self.get()
        try:
            yield
        finally:
            self.set(before)

    def _generators(self) -> dict[str, Any]:
        return self._objects.generators() | self._own_generators


def samplers_of(loader: object) -> list[Any]:
    """Return the sampler that the loader iterates, followed by those that it wraps."""
    samplers: list[Any] = []
    outer = loader
    while len(samplers) < NESTED_SAMPLERS_MAX:
        inner = getattr(outer, "batch_sampler", None)
        outer = getattr(outer, "sampler", None) if inner is None else inner
        if outer is None:
            break
        samplers.append(outer)
    return samplers
