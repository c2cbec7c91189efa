"""The module paths of earlier releases still work, and load nothing twice."""

import importlib
import importlib.util
import logging

import pytest

from everstep.compat.moved_modules import MOVED


def test_each_former_name_leads_to_a_module():
    # Finding a module of this package would import torchtitan.
    names = [it for it in MOVED.values() if "torchtitan" not in it]
    assert [name for name in names if importlib.util.find_spec(name) is None] == []


@pytest.mark.parametrize(
    ("former", "current"),
    [
        ("train.checkpoints.files", "replica_groups.checkpoints.files"),
        ("train.checkpoints.storage", "storage.file_system"),
        ("engine.world", "replica_groups.engine.converted.world"),
        ("collectives.torch_private.numa", "torch_private.numa"),
        ("recovery.manifest", "state.manifest"),
    ],
)
def test_a_submodule_of_a_moved_package_is_the_same_module(former, current):
    modules = [importlib.import_module(f"everstep.{it}") for it in (former, current)]
    assert modules[0] is modules[1]
    assert modules[0].__name__ == f"everstep.{current}"


def test_a_moved_package_offers_its_former_submodules_and_nothing_else():
    from everstep.train import stepper

    import everstep

    assert stepper.__name__ == "everstep.replica_groups.engine.step.stepper"
    assert everstep.train.manager.Manager is everstep.Manager
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("everstep.train.nothing")


def test_a_former_name_can_be_run_as_a_program(spawn):
    process = spawn(["-m", "everstep.demo", "--help"])
    process.expect_line("usage")
    assert process.wait() == 0


def test_the_loggers_of_moved_modules_keep_their_names():
    for name in ("everstep.collectives.nccl", "everstep.collectives.rebuilt"):
        assert importlib.import_module(name)._log is logging.getLogger(name)
