"""What differs among the scripts."""

import dataclasses
import random

LOOPS = ("steps", "sampler", "exact", "shards")


@dataclasses.dataclass(frozen=True)
class Habits:
    loop: str
    # Otherwise Everstep has to find the script's counts, and its average of the weights.
    registers: bool = False
    has_average: bool = True
    # `zero_grad()` comes "first", "between" the two passes, or "last".
    zero_grad: str = "first"
    # An iteration's gradients are accumulated over this many batches.
    accumulates: int = 1
    has_no_sync: bool = False
    optimizers: int = 1
    # Otherwise the model is only registered, and the script averages its gradients.
    is_wrapped: bool = True
    # The scheduler steps after each "step", or at the "head" or the "tail" of an epoch.
    schedule: str = "step"
    # A validation with collectives comes "never", "within" the epochs or "between" them.
    validates: str = "never"
    reduces_loss: bool = False
    # The script leaves each epoch early.
    breaks: bool = False

    @classmethod
    def of(cls, seed):
        choose = random.Random(seed).choice
        loop = LOOPS[seed % len(LOOPS)]
        has_epochs = loop in ("sampler", "exact")
        return cls(
            loop=loop,
            # Variables are found only within `manager.steps()` and `sampler.epochs()`.
            registers=loop == "shards" or choose((False, False, False, True)),
            has_average=choose((False, True)),
            zero_grad=choose(("first", "between", "last")),
            accumulates=1 if loop == "exact" else choose((1, 1, 2)),
            has_no_sync=choose((False, True)),
            # An exact job says that it is no longer exact if it resumes between two optimizers.
            optimizers=1 if loop == "exact" else choose((1, 1, 2)),
            is_wrapped=loop == "exact" or choose((True, True, False)),
            schedule=choose(("step", "head", "tail")) if has_epochs else "step",
            validates=choose(("never", "within", "between")),
            reduces_loss=choose((False, True)),
            breaks=has_epochs and choose((False, False, True)),
        )
