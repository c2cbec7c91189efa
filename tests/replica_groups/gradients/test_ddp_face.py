"""The wrapper passes for torch's class, in scripts and in torch itself."""

import copy
import io

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.algorithms.join import Join
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn.parallel import DistributedDataParallel as TorchsDDP

import everstep as es
from tests.support.kit.loop import wrap

BATCH = torch.arange(8.0).view(4, 2)


@pytest.fixture
def manager():
    with es.Manager() as manager:
        yield manager


@pytest.fixture
def default_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def test_the_wrapper_and_its_copies_pass_isinstance(manager):
    model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1))
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    for each in (model, copy.deepcopy(model), torch.load(file, weights_only=False)):
        assert isinstance(each, TorchsDDP)
        with each.eval().no_sync():
            assert torch.equal(each(BATCH), each.module(BATCH))
        assert not each.module.training
        each.load_state_dict({"module.weight": torch.ones(1, 2), "module.bias": torch.ones(1)})
        model.load_state_dict(each.state_dict())


def test_get_state_dict_gives_the_keys_that_it_gives_for_torchs_class(default_group, manager):
    keys = []
    for wrapped in (TorchsDDP, lambda net: es.DistributedDataParallel(manager, net)):
        model = wrapped(torch.nn.Linear(2, 1))
        weights, moments = get_state_dict(model, torch.optim.Adam(model.parameters()))
        keys.append((list(weights), list(moments["state"])))
    assert keys[0] == keys[1] == (["weight", "bias"], ["weight", "bias"])


@pytest.mark.filterwarnings("ignore:torch.distributed is:UserWarning")
def test_a_checkpoint_with_the_prefix_loads_as_the_upgrade_notes_say(manager, tmp_path):
    # Up to release 0.5, the wrapper was a plain module with one child.
    earlier = torch.nn.Module()
    earlier.module = torch.nn.Linear(2, 1)
    saved = get_state_dict(earlier, torch.optim.Adam(earlier.parameters()))
    dcp.save(dict(enumerate(saved)), checkpoint_id=tmp_path)
    assert "module.weight" in saved[0]

    model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1))
    optimizer = torch.optim.Adam(model.parameters())
    prefixed = torch.nn.ModuleDict({"module": model.module})
    state = dict(enumerate(get_state_dict(prefixed, optimizer)))
    dcp.load(state, checkpoint_id=tmp_path)
    set_state_dict(prefixed, optimizer, model_state_dict=state[0], optim_state_dict=state[1])
    assert torch.equal(model.module.weight, earlier.module.weight)


def test_a_pipeline_stage_may_be_the_wrapper(default_group, manager):
    net = torch.nn.Linear(2, 1)
    plain = copy.deepcopy(net)
    model, optimizer = wrap(manager, net)
    stage = PipelineStage(model, 0, 1, torch.device("cpu"))
    ScheduleGPipe(stage, 2, loss_fn=torch.nn.functional.mse_loss).step(BATCH, target=BATCH[:, :1])
    torch.nn.functional.mse_loss(plain(BATCH), BATCH[:, :1]).backward()
    assert torch.allclose(net.weight.grad, plain.weight.grad)
    assert optimizer.step()


def test_a_script_may_finalize_its_backward_pass_as_in_torch_2_16(manager):
    model, optimizer = wrap(manager, torch.nn.Linear(2, 1))
    model.require_manual_backward_finalization = True
    loss = model(BATCH).sum()
    assert model.should_finalize_after_backward
    loss.backward()
    model.finalize_backward()
    assert torch.equal(model.module.weight.grad[0], BATCH.sum(0))
    assert optimizer.step()


def test_torchs_join_is_refused_with_the_remedy(manager):
    model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1))
    with pytest.raises(es.ConfigError, match="remove join"):
        Join([model])


def check_same_attributes(wrapper, real):
    # These are parts of torch's machinery, or are tested separately.
    own_objects = {"logger", "reducer", "process_group", "join_process_group"}
    for name in dir(real):
        if name.startswith("_"):
            continue
        value = getattr(wrapper, name)
        if not callable(value) and name not in own_objects:
            assert value == getattr(real, name), name
    assert wrapper.will_sync_module_buffers() == real.will_sync_module_buffers()


@pytest.mark.filterwarnings("ignore:`broadcast_buffers` is deprecated")
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"find_unused_parameters": True, "bucket_cap_mb": 3, "dim": 1, "device_ids": []},
        {"static_graph": True, "gradient_as_bucket_view": True, "broadcast_buffers": False},
    ],
)
def test_the_wrapper_and_a_copy_have_the_attributes_of_torchs_class(
    default_group, manager, options
):
    net = torch.nn.BatchNorm1d(2)
    TorchsDDP._set_params_and_buffers_to_ignore_for_model(net, ["running_var"])
    real = TorchsDDP(net, **options)
    model = es.DistributedDataParallel(manager, net, **options)
    check_same_attributes(model, real)
    check_same_attributes(copy.copy(model), real)
    assert model.process_group is manager.process_group


@pytest.mark.parametrize("device", [3, "cuda:3", torch.device("cuda", 3)])
def test_device_ids_and_output_device_are_indices(manager, device):
    model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1), device_ids=[device])
    assert (model.device_ids, model.output_device) == ([3], 3)


def test_a_copy_can_be_copied_after_its_process_group_was_read(default_group, manager):
    average = copy.deepcopy(es.DistributedDataParallel(manager, torch.nn.Linear(2, 1)))
    assert average.process_group is dist.group.WORLD
    assert copy.deepcopy(average).process_group is dist.group.WORLD


def test_a_copy_that_was_pickled_without_the_attributes_gets_them(manager):
    earlier = copy.deepcopy(es.DistributedDataParallel(manager, torch.nn.Linear(2, 1)))
    for name in vars(earlier).keys() - vars(torch.nn.Module()).keys():
        delattr(earlier, name)
    loaded = copy.deepcopy(earlier)
    assert (loaded.device_ids, loaded.output_device, loaded.device_type) == (None, None, "cpu")
