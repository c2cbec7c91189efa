"""What newer releases of other projects have changed is accepted, or refused with the remedy."""

from pathlib import Path

import pytest

from everstep.errors import NotRestarted
from everstep.integrations import inprocess
from tests.support.processes import Spawner


@pytest.mark.extra
@pytest.mark.parametrize(
    ("version", "says"),
    [
        ("0.2.2", "needs torchtitan 0.3 or newer, and this is 0.2.2: pip install"),
        ("0.5.1", "torchtitan 0.5.1 has no trainer like that of 0.3 to 0.5"),
        ("0.6.0.dev1", "this is 0.6.0.dev1. Run pip install 'torchtitan<0.6'"),
    ],
)
def test_a_torchtitan_with_another_trainer_is_refused_with_the_version_to_install(
    spawn: Spawner, tmp_path: Path, version: str, says: str
) -> None:
    package = tmp_path / "torchtitan"
    package.mkdir()
    (package / "__init__.py").write_text(f"__version__ = '{version}'")
    (package / "trainer.py").write_text("class Trainer:\n    def train_step(self): ...")
    source = (
        f"import sys; sys.path.insert(0, '{tmp_path}'); import everstep.integrations.torchtitan"
    )
    process = spawn(["-c", source])
    assert process.wait() == 1
    assert says in process.stderr_path.read_text()


@pytest.mark.extra
def test_an_old_transformers_is_refused_and_an_old_accelerate_is_named_with_the_minimum(
    spawn: Spawner, tmp_path: Path
) -> None:
    (tmp_path / "transformers.py").write_text("__version__ = '4.56.2'")
    (tmp_path / "accelerate.py").write_text("__version__ = '1.2.0'")
    lines = [
        f"import sys; sys.path.insert(0, '{tmp_path}')",
        "from everstep.integrations import huggingface, versions",
        "versions.check_version('accelerate')",
        "huggingface.prepare(None)",
    ]
    process = spawn(["-c", "\n".join(lines)])
    assert process.wait() == 1
    log = process.stderr_path.read_text()
    assert "needs accelerate 1.10 or newer, and this is 1.2.0. Continuing anyway" in log
    assert "ConfigError: Everstep needs transformers 4.57 or newer, and this is 4.56.2" in log


def test_nvidias_newer_arguments_are_taken() -> None:
    controller = inprocess.initialize.RetryController(min_active_world_size=3)
    inprocess.Wrapper(initialize=controller, monitor_process_pidfile="pids")
    with pytest.raises(NotRestarted, match="2 ranks of at least 3"):
        controller(inprocess.State(0, 2, 0, 0, inprocess.Mode.ACTIVE, None))


@pytest.mark.parametrize(
    ("module", "name", "advice"),
    [
        ("initialize", "RetryControler", "Did you mean RetryController?"),
        ("health_check", "FaultCount", "Did you mean FaultCounter?"),
        ("abort", "AbortTransformerEngine", "your own function"),
    ],
)
def test_a_hook_that_everstep_lacks_is_accepted_and_says_that_it_does_nothing(
    module, name, advice, caplog
):
    hook = getattr(getattr(inprocess, module), name)(3)
    assert hook("the state") == "the state"
    [warning] = caplog.messages
    assert f"inprocess.{module}.{name} does nothing" in warning
    assert advice in warning


def test_hooks_whose_work_is_always_done_and_base_classes_get_no_warning(caplog):
    class Mine(inprocess.initialize.Initialize):
        pass

    inprocess.Wrapper(
        initialize=inprocess.Compose(
            Mine(), inprocess.nested_restarter.NestedRestarterHandlingCompleted()
        ),
        abort=inprocess.abort.AbortTorchDistributed(),
        health_check=inprocess.health_check.CudaHealthCheck(),
    )
    assert not caplog.messages


def test_a_script_catches_the_fault_counters_error_by_nvidias_name():
    counter = inprocess.health_check.FaultCounter(max_rank_faults=0)
    failed = inprocess.State(0, 2, 0, 0, inprocess.Mode.ACTIVE, RuntimeError())
    with pytest.raises(inprocess.health_check.FaultCounterExceeded) as raised:
        counter(failed)
    assert isinstance(raised.value, NotRestarted)
