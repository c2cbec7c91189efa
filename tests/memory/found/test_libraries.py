"""State within the objects of real libraries is restored."""

import importlib.machinery
import importlib.util
import sys
import types

import pytest

from tests.memory.found.rehearsal import resumed

pytestmark = pytest.mark.extra


@pytest.fixture
def timm_utils(monkeypatch):
    """Import `timm.utils` without the rest of timm, which needs torchvision."""
    spec = importlib.util.find_spec("timm") or pytest.skip("timm is not installed")
    # timm would import wandb, which creates temporary files.
    monkeypatch.setitem(sys.modules, "wandb", None)
    if importlib.util.find_spec("torchvision") is None:
        names = ["timm", "timm.layers", "torchvision", "torchvision.ops", "torchvision.ops.misc"]
        for name in names:
            module = types.ModuleType(name)
            module.__path__ = list(spec.submodule_search_locations) if name == "timm" else []
            module.__spec__ = importlib.machinery.ModuleSpec(name, None)
            for it in ("BatchNormAct2d", "SyncBatchNormAct", "FrozenBatchNormAct2d"):
                setattr(module, it, None)
            module.freeze_batch_norm_2d = module.unfreeze_batch_norm_2d = None
            module.FrozenBatchNorm2d = None
            monkeypatch.setitem(sys.modules, name, module)
    return importlib.import_module("timm.utils")


def test_the_saver_the_meters_and_the_ema_of_timm_are_restored(tmp_path, timm_utils):
    source = """
    saver = utils.CheckpointSaver(model, optimizer, checkpoint_dir=FOLDER, decreasing=True)
    ema, result = utils.ModelEmaV3(model, decay=0.9), []
    def train_one_epoch():
        losses = utils.AverageMeter()
        for i in memory.steps(8):
            losses.update(train(i).item(), 4)
            ema.update(model)
        return losses.avg
    for epoch in memory.epochs(4):
        result.append([train_one_epoch(), saver.save_checkpoint(epoch, abs(epoch - 1))])
    result.append(ema)
    """
    first = resumed(tmp_path, source, utils=timm_utils, FOLDER=str(tmp_path))

    assert {"saver.best_metric", "losses.sum", "ema"} <= first.names
    assert first.saved.obstacles == first.saved.warnings == []


def test_the_scaler_and_the_scheduler_within_accelerate_are_restored(tmp_path):
    source = """
    import accelerate
    accelerator = accelerate.Accelerator(cpu=True)
    # accelerate makes this only for a GPU.
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)
    optimizer, scheduler = accelerator.prepare(optimizer, scheduler)
    for step in memory.steps(32):
        optimizer.zero_grad()
        accelerator.backward(model(data[step % 8]).square().mean())
        optimizer.step()
        scheduler.step()
    result = [accelerator.scaler.get_scale(), scheduler.get_last_lr()]
    """
    first = resumed(tmp_path, source)

    assert "accelerator.scaler._scale" in first.names
    assert list(first.found.schedulers) == ["scheduler"]


def test_a_metric_of_torchmetrics_is_restored(tmp_path):
    source = """
    import torchmetrics
    mean = torchmetrics.MeanMetric()
    for step in memory.steps(32):
        mean(train(step).detach())
    result = mean.compute()
    """
    assert {it.partition(".")[0] for it in resumed(tmp_path, source).names} == {"mean"}
