"""An unchanged script loads its checkpoints, whether or not its release put `module.` in the keys."""

import copy
import functools
import io
import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import everstep as es
from tests.releases import recorded
from tests.releases.unwrapping_jobs import (
    ENDS_AT,
    SCRIPTS,
    HasChildNamedModule,
    compiled,
    plain_net,
)

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)")
FINAL_OF_0_5 = recorded.HERE / "0.5.0/final"


def wrapped(net: nn.Module) -> es.DistributedDataParallel:
    return es.DistributedDataParallel(es.Manager(), net)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """Return a function that gives the result of a script that was never stopped."""

    @functools.cache
    def run(name):
        return SCRIPTS[name].run(tmp_path_factory.mktemp(name) / "undisturbed", ENDS_AT)

    return run


@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.parametrize(
    "archive", sorted(recorded.HERE.glob("unwrapped/*.zip")), ids=lambda file: file.stem
)
def test_a_script_that_unwraps_its_model_resumes_as_if_it_had_never_stopped(
    archive: Path, name: str, undisturbed, tmp_path: Path
) -> None:
    shutil.unpack_archive(archive, tmp_path)
    assert (tmp_path / name).is_dir()
    resumed = SCRIPTS[name].run(tmp_path / name, ENDS_AT)
    torch.testing.assert_close(resumed, undisturbed(name), atol=1e-4, rtol=0)


def test_copies_and_pickles_load_both_kinds_of_keys() -> None:
    source, model = wrapped(plain_net()), wrapped(plain_net())
    file = io.BytesIO()
    torch.save(model, file)
    for other in copy.deepcopy(model), torch.load(io.BytesIO(file.getvalue()), weights_only=False):
        other.load_state_dict(source.module.state_dict())
        torch.testing.assert_close(other.state_dict(), source.state_dict())
        other.module.load_state_dict(model.state_dict())
        torch.testing.assert_close(other.state_dict(), model.state_dict())


def test_a_compiled_module_can_still_be_pickled() -> None:
    net, file = wrapped(compiled(plain_net())).module, io.BytesIO()
    torch.save(net, file)
    loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    torch.testing.assert_close(loaded.state_dict(), net.state_dict())


def test_a_module_with_activation_checkpointing_loads_keys_with_the_prefix() -> None:
    source, model = (wrapped(nn.Sequential(checkpoint_wrapper(plain_net()))) for _ in range(2))
    model.module.load_state_dict(source.state_dict())
    torch.testing.assert_close(model.state_dict(), source.state_dict())


def test_a_partial_load_names_the_keys_that_are_missing_and_leaves_the_dict_alone() -> None:
    state = {"module.weight": torch.ones(1, 1), "module.head": torch.ones(1)}
    result = wrapped(nn.Linear(1, 1)).module.load_state_dict(state, strict=False)
    assert (result.missing_keys, result.unexpected_keys) == (["bias"], ["head"])
    assert list(state) == ["module.weight", "module.head"]


@pytest.mark.parametrize("make_net", [plain_net, HasChildNamedModule])
def test_a_checkpoint_that_is_merged_into_the_modules_own_state_is_loaded(make_net) -> None:
    source, model = wrapped(make_net()), wrapped(make_net())
    model.module.load_state_dict(model.module.state_dict() | source.state_dict())
    torch.testing.assert_close(model.state_dict(), source.state_dict())


def test_a_layer_still_gets_the_version_that_it_was_saved_with() -> None:
    model = wrapped(plain_net())
    state = model.state_dict()
    # BatchNorm does without this key only in a state that has no version, or an old one.
    del state["module.1.num_batches_tracked"]
    result = model.module.load_state_dict(state, strict=False)
    assert result.missing_keys == ["1.num_batches_tracked"]


@pytest.mark.parametrize("by_dcp", [False, True])
def test_keys_that_match_as_they_are_keep_their_prefix(by_dcp: bool, tmp_path: Path) -> None:
    net = wrapped(HasChildNamedModule()).module
    saved = {"module.weight": torch.ones(2, 2)}
    expected = copy.deepcopy(net.state_dict()) | saved
    if by_dcp:
        dcp.save(saved, checkpoint_id=tmp_path)
        planner = dcp.DefaultLoadPlanner(allow_partial_load=True)
        dcp.load(net.state_dict(), checkpoint_id=tmp_path, planner=planner)
    else:
        net.load_state_dict(saved, strict=False)
    torch.testing.assert_close(net.state_dict(), expected)


def test_the_state_of_another_model_is_refused_under_its_own_keys() -> None:
    with pytest.raises(RuntimeError, match=r'Unexpected key.*"module\.other"'):
        wrapped(plain_net()).module.load_state_dict({"module.other": torch.ones(1)})


def test_dcp_loads_the_state_of_a_module_into_its_wrapper(tmp_path: Path) -> None:
    source, model = plain_net(), wrapped(plain_net())
    dcp.save({"model": source}, checkpoint_id=tmp_path)
    dcp.load({"model": model}, checkpoint_id=tmp_path)
    torch.testing.assert_close(model.module.state_dict(), source.state_dict())


def test_a_script_that_has_filtered_out_every_key_is_warned(caplog) -> None:
    wrapped(plain_net()).module.load_state_dict({}, strict=False)
    assert "remove the prefix `module.`" in caplog.text


# ---- everstep-final-*


def first_step_and_weights(folder: Path) -> tuple[int, list[list[float]]]:
    net = nn.Linear(1, 2, bias=False)
    with es.Manager() as manager:
        es.DistributedDataParallel(manager, net)
        es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=1.0))
        es.Checkpointer(manager, folder)
        manager.start_step()
        return manager.current_step(), net.weight.tolist()


@pytest.mark.parametrize(
    "place", ["everstep-final-20260101-120000", "renamed", "everstep-final-20260101-120000/node-0"]
)
def test_a_job_does_not_start_over_in_a_final_state_that_lacks_its_step(
    place: str, tmp_path: Path
) -> None:
    shutil.copytree(FINAL_OF_0_5, tmp_path / place)
    before = set(tmp_path.rglob("*"))
    with pytest.raises(es.ConfigError, match=f"lacks the step.*dcp_to_torch {tmp_path / place} "):
        first_step_and_weights(tmp_path / Path(place).parts[0])
    assert set(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("release", recorded.RELEASES[recorded.RELEASES.index("0.6.0") :])
def test_a_job_resumes_from_the_final_state_of_a_release(release: str, tmp_path: Path) -> None:
    shutil.copytree(recorded.HERE / release / "final", tmp_path / "final")
    assert first_step_and_weights(tmp_path / "final") == (5, [[5.0], [5.0]])


def test_a_job_starts_with_a_warning_beside_the_scripts_own_checkpoint(tmp_path, caplog) -> None:
    dcp.save({"pretrained": torch.ones(1)}, checkpoint_id=tmp_path)
    assert first_step_and_weights(tmp_path)[0] == 0
    assert "was not saved by a Checkpointer" in caplog.text
