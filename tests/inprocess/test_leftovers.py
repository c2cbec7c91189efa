"""What a failed attempt of a restartable function leaves behind is freed."""

import weakref

import torch

from everstep.inprocess.leftovers import clear_frames


def test_an_error_that_is_its_own_cause_lets_go_of_the_model():
    models = weakref.WeakSet()

    def train():
        model = torch.nn.Linear(1, 1)
        models.add(model)
        error = ValueError("bad record")
        raise error from error

    try:
        train()
    except ValueError as error:
        assert len(models) == 1
        clear_frames(error)
        assert len(models) == 0
