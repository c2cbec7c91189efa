"""One group writes a trainer's checkpoint for all, whichever dies."""

import threading

import torch

from everstep.integrations.trainer import write_on_main
from tests.kit.groups import DEADLINE_S, run_groups
from tests.kit.loop import make_step, wrap


def test_if_the_writer_dies_the_next_group_writes_before_the_lighthouse_has_noticed():
    writers = []
    have_all_returned = threading.Barrier(3, timeout=DEADLINE_S)

    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        for _ in manager.steps(2):
            make_step(model, optimizer, torch.randn(8, 4))
        if group == 0:
            # So a death looks at first: its port is closed, and it is still in the quorum.
            manager._engine.participant.session.runtime._store.close()
        else:
            write_on_main(manager, lambda _: None, lambda: writers.append(group))
        have_all_returned.wait()

    run_groups(3, script)
    assert writers == [1]
