"""Seeds a worker's global generators before its script, and notices whether the script needs that.

Each round of workers has a new random seed, so a script sees no difference from torchrun. Only a
MemoryCheckpointer makes the agents keep one (memory/resuming/same_start.py).

A script may draw first and seed afterwards, which leaves no trace in a generator. So each is
checked when the script seeds it. What a library draws while it is imported does not count. A call
that is not seen counts as a draw, which costs at most one restart.
"""

import contextlib
import ctypes
import functools
import importlib.machinery
import os
import sys
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from everstep.import_hooks import after_import
from everstep.monitor.calls import listen

# torch's own random seeds are below this too.
SEED_LIMIT = 1 << 53
# This is odd, so the ranks' seeds differ in the 32 bits that torch's generator uses.
_RANK_STRIDE = 0x9E3779B97F4A7C15
# A script may call `numpy.random.default_rng()` for each sample. Only its first calls are repeated.
GENERATORS_MAX = 1000
# This function of torch.cuda queues a call until CUDA starts. The script's seeds follow that call.
_LAZY_CALL = "_lazy_call"

_PYTHON = "random"
_NUMPY = "numpy.random"
_TORCH = "torch"


def new_seed() -> int:
    return int.from_bytes(os.urandom(8)) % SEED_LIMIT


class StartSeed:
    """The seed of this process. It is None in one that no agent has started, as with `mp.spawn`."""

    def __init__(self) -> None:
        self.value: int | None = None
        # A checkpointer has asked for this seed, so earlier workers may have had it too.
        self.is_kept = False
        # The setup may have drawn numbers that follow from this seed.
        self.has_drawn = False
        self._is_watching = False
        self._pid = 0
        self._rank_seed = 0
        # The results of `numpy.random.default_rng()` without a seed, each with its state when it was
        # made, or else when the loop began.
        self._generators: list[tuple[Any, object]] = []
        # The generators that the script has not seeded, each with its state before any draw of its own.
        self._unseeded: dict[str, object] = {}
        # The library whose import has begun most recently, unless that has succeeded.
        self._library = ""
        self._at_end = contextlib.ExitStack()

    def start(
        self, value: int, rank: int, *, is_kept: bool, is_own: Callable[[str, str], bool]
    ) -> None:
        """Seed each generator once it is imported. `is_own(module, file)` tells the user's modules."""
        self.value = value
        self.is_kept = is_kept
        self._is_watching = True
        self._pid = os.getpid()
        seed = self._rank_seed = (value + rank * _RANK_STRIDE) % SEED_LIMIT
        for name in (_PYTHON, _NUMPY, _TORCH):
            after_import(name, functools.partial(self._adopt, name, seed))
        run_module = importlib.machinery.SourceFileLoader.exec_module
        before = functools.partial(self._before_module, is_own)
        self._at_end.callback(listen(run_module, before, self._after_module))

    def watch_numpy(self) -> None:
        """Wrap NumPy's `seed` and `default_rng` until the loop. `listen` sees no compiled code."""

        def wrap(module: Any) -> None:
            if self._is_watching and _NUMPY in self._unseeded:
                self._at_end.callback(setattr, module, "seed", module.seed)
                module.seed = _seed_numpy
            if self._is_watching:
                self._at_end.callback(setattr, module, "default_rng", module.default_rng)
                module.default_rng = _default_rng

        after_import(_NUMPY, wrap)

    def end(self, *, is_resuming: bool) -> None:
        """Stop watching, since the first loop begins."""
        if not self._is_watching:
            return
        self._is_watching = False
        self._at_end.close()
        self._check_all()
        # The draws on a GPU are not watched.
        self.has_drawn |= _TORCH in self._unseeded
        self.has_drawn |= any(bits.state != state for bits, state in self._generators)
        self._generators = [(bits, bits.state) for bits, _ in self._generators]
        if self.is_kept and not is_resuming:
            # A script that resumes by itself must not get the numbers of its first steps again.
            for name in self._unseeded:
                _seed(name, sys.modules[name], new_seed())

    def new_generator(self, make: Callable[..., Any]) -> Any:
        """Return the result of an unseeded `default_rng()`. In the setup, it follows the seed."""
        # A standby may have imported a library before it had the seed.
        is_setup = self._is_watching and self._library not in sys.modules
        if not is_setup or os.getpid() != self._pid or len(self._generators) == GENERATORS_MAX:
            return make()
        generator = make([self._rank_seed, len(self._generators) + 1])
        self._generators.append((generator.bit_generator, generator.bit_generator.state))
        return generator

    def renew_generators(self) -> None:
        """After any resume, keep each generator that it has not restored from repeating old steps."""
        for bits, state in self._generators:
            if self.is_kept and bits.state == state:
                bits.state = type(bits)().state
        self._generators = []

    def note_seeding(self, name: str) -> None:
        """Note that the script is about to seed this generator."""
        if name in self._unseeded:
            self.has_drawn |= self._unseeded.pop(name) != _state_of(name)

    def _adopt(self, name: str, seed: int, module: ModuleType) -> None:
        # Forked children that import a generator themselves must not all get the same numbers.
        if os.getpid() != self._pid:
            return
        # The script may have a module of its own with this name.
        with contextlib.suppress(AttributeError):
            _seed(name, module, seed)
            if not self._is_watching:
                return
            self._unseeded[name] = _state_of(name)
            if name == _TORCH:
                stop = listen(module.random.manual_seed, lambda _: self.note_seeding(_TORCH))
                self._at_end.callback(stop)
            elif name == _PYTHON:
                before = functools.partial(self._before_python_seed, module.getstate.__self__)
                self._at_end.callback(listen(module.Random.seed, before))

    def _before_python_seed(self, shared: object, variables: Mapping[str, Any]) -> None:
        if variables["self"] is shared:
            self.note_seeding(_PYTHON)

    def _before_module(
        self, is_own: Callable[[str, str], bool], variables: Mapping[str, Any]
    ) -> None:
        # An import that fails reports no end, and removes its module.
        if self._library in sys.modules:
            return
        name = str(getattr(variables["module"], "__name__", ""))
        if not is_own(name, str(getattr(variables["self"], "path", ""))):
            self._check_all()
            self._library = name

    def _after_module(self, variables: Mapping[str, Any]) -> None:
        if getattr(variables["self"], "name", None) == self._library:
            self._library = ""
            self._unseeded = {name: _state_of(name) for name in list(self._unseeded)}

    def _check_all(self) -> None:
        self.has_drawn |= any(it != _state_of(name) for name, it in list(self._unseeded.items()))


def _seed(name: str, module: Any, seed: int) -> None:
    if name == _PYTHON:
        module.seed(seed)
    elif name == _NUMPY:
        # `seed()` with 64 bits would leave a constant at the position from which Hugging Face's
        # datasets take the seed of a split.
        bits = module.get_bit_generator()
        bits.state = type(bits)(seed).state
    else:
        module.default_generator.manual_seed(seed)

        # Without a seed, each GPU has its own numbers, which `torch.manual_seed` would end.
        def seed_gpus() -> None:
            for index, generator in enumerate(module.cuda.default_generators):
                generator.manual_seed(seed + 1 + index)

        getattr(module.cuda, _LAZY_CALL)(seed_gpus)


def _state_of(name: str) -> object:
    """Return None if the generator cannot be read, since that must not fail the script's call."""
    with contextlib.suppress(Exception):
        module = sys.modules[name]
        if name == _PYTHON:
            return module.getstate()
        if name == _NUMPY:
            _, key, *rest = module.get_state()
            return key.tobytes(), rest
        # This runs no operator, which a mode such as that of `torch.compile` would see.
        state = module.default_generator.get_state()
        return ctypes.string_at(state.data_ptr(), state.nbytes)
    return None


def _seed_numpy(seed: object = None) -> None:
    SEED.note_seeding(_NUMPY)
    # A script may pass this function to a loader's worker, which has not imported `random` yet.
    sys.modules["numpy"].random.mtrand.seed(seed)


def _default_rng(seed: object = None) -> Any:
    make = sys.modules["numpy"].random._generator.default_rng
    return SEED.new_generator(make) if seed is None else make(seed)


SEED = StartSeed()
