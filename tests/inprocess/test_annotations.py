"""A function may be annotated with names that only a type checker imports."""

from typing import TYPE_CHECKING

import everstep as es
from everstep.integrations import inprocess
from everstep.state.schedules import needs_metric

if TYPE_CHECKING:
    from argparse import Namespace


def test_a_restartable_function_and_a_scheduler_may_have_such_annotations():
    def train(config: Namespace | None, call_wrapper: inprocess.CallWrapper | None = None):
        return config, type(call_wrapper)

    class Scheduler:
        def step(self, config: Namespace | None = None): ...

    assert es.restartable()(train)(7) == (7, type(None))
    assert inprocess.Wrapper()(train)(7) == (7, inprocess.CallWrapper)
    assert not needs_metric(Scheduler())
