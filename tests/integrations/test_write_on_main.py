"""One group writes a trainer's checkpoint for all, whichever dies."""

import errno
import threading
from pathlib import Path

import pytest
import torch

from everstep.integrations.replica_groups.trainer_saves import (
    Outcome,
    TrainerSaves,
)
from everstep.replica_groups.manager import engine_of
from everstep.replica_groups.whole_files import replace_when_complete
from tests.support.kit.groups import DEADLINE_S, run_groups
from tests.support.kit.loop import make_step, wrap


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
            TrainerSaves(manager).write_on_main(2, lambda _: None, lambda: writers.append(group))
        have_all_returned.wait()

    run_groups(3, script)
    assert writers == [1]


def test_a_refused_save_is_tried_by_one_group_and_known_to_all_which_train_on(caplog):
    writers = []

    def script(manager, group):
        def write():
            writers.append(group)
            raise OSError(errno.ENOSPC, "No space left on device")

        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        saves = TrainerSaves(manager)
        for step in manager.steps(4):
            make_step(model, optimizer, torch.randn(8, 4))
            if step == 1:
                assert saves.write_on_main(2, lambda _: None, write) is Outcome.REFUSED
        with pytest.raises(OSError, match="last checkpoint, of step 2, was not written"):
            saves.report_last()
        return manager.current_step()

    assert run_groups(3, script) == [4, 4, 4]
    assert writers == [0]
    assert caplog.text.count("No space left on device); training continues") == 1


def test_all_groups_get_the_numbers_of_the_first_that_is_alive():
    have_all_returned = threading.Barrier(3, timeout=DEADLINE_S)

    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        for _ in manager.steps(2):
            make_step(model, optimizer, torch.randn(8, 4))
        own = [float(group)] * (group + 1)
        results = [engine_of(manager).numbers_of_first_group(own)]
        have_all_returned.wait()
        if group == 0:
            manager._engine.participant.session.runtime._store.close()
        else:
            results.append(engine_of(manager).numbers_of_first_group(own))
        have_all_returned.wait()
        return results

    assert run_groups(3, script) == [[(0,)], [(0,), (1, 1)], [(0,), (1, 1)]]


def test_a_file_is_also_replaced_on_a_mount_that_cannot_rename(tmp_path):
    def refuse(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    replace_when_complete(
        str(tmp_path / "last.ckpt"), lambda it: Path(it).write_text("new"), refuse
    )
    assert {it.name: it.read_text() for it in tmp_path.iterdir()} == {"last.ckpt": "new"}
