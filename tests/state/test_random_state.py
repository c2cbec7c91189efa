"""The state of a generator is set only if it differs."""

import torch

from everstep.state.random_state import get_state, set_state


def test_a_generator_that_has_the_state_is_left_alone():
    """On a GPU, cuDNN would reseed an LSTM's dropout, and the result would differ from torchrun's."""
    loads = []

    class Generator(torch.Generator):
        def set_state(self, state):
            loads.append(state)
            return super().set_state(state)

    generator = Generator()
    state = get_state(generator)
    set_state(generator, state)
    assert not loads

    number = torch.rand((), generator=generator)
    set_state(generator, state)
    assert torch.rand((), generator=generator) == number
