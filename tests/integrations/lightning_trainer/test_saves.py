"""What Lightning's Trainer saves and resumes from, and what its groups agree on."""

import errno
import importlib.util
import io
import re
import signal
import tempfile

import fsspec
import pytest
import torch
from fsspec.implementations.local import LocalFileSystem

from everstep.errors import ConfigError, GroupDrained
from tests.integrations.fault_plan import deaths_in, run, written
from tests.support.kit.agents import script

if not any(importlib.util.find_spec(name) for name in ("lightning", "pytorch_lightning")):
    pytest.skip("Lightning is not installed", allow_module_level=True)

from everstep.integrations.lightning import EverstepStrategy
from tests.integrations.lightning_trainer import stock_job
from tests.integrations.lightning_trainer.job import pl
from tests.integrations.lightning_trainer.runs import GROUPS, train

pytestmark = pytest.mark.extra

ModelCheckpoint = pl.callbacks.ModelCheckpoint


def fit(folder, *callbacks, path=None, **settings):
    """An epoch has 13 steps."""
    settings = {"enable_checkpointing": True, "callbacks": list(callbacks), **settings}
    return train(folder, EverstepStrategy(), path=path, **settings)


def stop(folder, *callbacks, at=17):
    """Fit until a SIGTERM, and return the step after which the job has stopped."""
    steps = []

    def after_batch(trainer, *_):
        steps.append(trainer.global_step)
        if trainer.global_step == at:
            signal.raise_signal(signal.SIGTERM)

    signals = pl.callbacks.LambdaCallback(on_train_batch_end=after_batch)
    with pytest.raises(GroupDrained):
        fit(folder, signals, *callbacks, max_epochs=100)
    return steps[-1]


def step_in(file):
    return torch.load(file, weights_only=True)["global_step"]


@pytest.fixture
def temporary_files_elsewhere():
    """On a cluster, the temporary directory is on another file system than the checkpoints."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        usual = tempfile.tempdir
        tempfile.tempdir = folder
        yield
        tempfile.tempdir = usual


@pytest.mark.usefixtures("temporary_files_elsewhere")
def test_the_save_at_sigterm_leaves_the_checkpoint_that_last_links_to(tmp_path):
    step = stop(tmp_path, ModelCheckpoint(tmp_path, monitor="val_loss", save_last="link"))
    steps = {it.name: step_in(it) for it in tmp_path.iterdir()}
    assert steps == {"epoch=0-step=13.ckpt": 13, "last.ckpt": step}


def test_at_sigterm_each_callback_saves_under_the_name_that_it_has_chosen(tmp_path):
    (tmp_path / "second").mkdir()
    (tmp_path / "second/last.ckpt").write_text("of another run")
    best = ModelCheckpoint(tmp_path / "best", monitor="val_loss")
    first = ModelCheckpoint(tmp_path / "first", save_last=True)
    second = ModelCheckpoint(tmp_path / "second", save_last=True, every_n_train_steps=10)
    step = stop(tmp_path, best, first, second)
    assert (
        step_in(tmp_path / "first/last.ckpt") == step_in(tmp_path / "second/last-v1.ckpt") == step
    )
    assert (tmp_path / "second/last.ckpt").read_text() == "of another run"
    assert [step_in(it) for it in (tmp_path / "best").iterdir()] == [13]


def test_a_stop_that_no_callback_saves_is_named(tmp_path, caplog):
    step = stop(tmp_path, ModelCheckpoint(tmp_path))
    assert f"the job stops at step {step}, and no callback saves that step" in caplog.text


def test_a_second_trainer_of_the_process_also_stops_after_its_step(tmp_path):
    fit(tmp_path, max_steps=2)
    step = stop(tmp_path, ModelCheckpoint(tmp_path, save_last=True))
    assert step_in(tmp_path / "last.ckpt") == step


def test_a_resume_takes_the_newest_whole_checkpoint_and_names_the_other(tmp_path, caplog):
    def resumed():
        saves = ModelCheckpoint(tmp_path, every_n_train_steps=5, save_last=True)
        began = []
        watch = pl.callbacks.LambdaCallback(
            on_train_start=lambda it, _: began.append(it.global_step)
        )
        fit(tmp_path, saves, watch, path="last", max_steps=7)
        return began

    last = tmp_path / "last.ckpt"
    assert resumed() == [0]
    last.write_bytes(last.read_bytes()[:1000])
    assert resumed() == [5]
    assert f"{last} is incomplete, and is skipped" in caplog.messages
    for file in tmp_path.iterdir():
        file.write_bytes(b"")
    with pytest.raises(ConfigError, match=r"no other checkpoint can be resumed from.*delete it"):
        resumed()


@pytest.fixture
def failing():
    """A set of (operation, path), for each of which fsspec's local file system gives EIO."""
    failures = set()

    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    class Unreadable(io.FileIO):
        read = readinto = fail

    class Storage(LocalFileSystem):
        def open(self, path, *args, **kwargs):
            if ("read", str(path)) in failures:
                return Unreadable(path)
            return super().open(path, *args, **kwargs)

        def info(self, path, **kwargs):
            return fail() if ("stat", str(path)) in failures else super().info(path, **kwargs)

    fsspec.register_implementation("file", Storage, clobber=True)
    yield failures
    fsspec.register_implementation("file", LocalFileSystem, clobber=True)


@pytest.mark.parametrize(
    ("operation", "name"), [("read", "last.ckpt"), ("read", "step=4.ckpt"), ("stat", "step=4.ckpt")]
)
def test_an_unreadable_checkpoint_is_not_replaced_by_an_older_one(
    tmp_path, failing, operation, name
):
    def resume():
        saves = ModelCheckpoint(
            tmp_path, "{step}", every_n_train_steps=2, save_last=True, save_top_k=-1
        )
        fit(tmp_path, saves, path="last", max_steps=4)

    resume()
    last = tmp_path / "last.ckpt"
    if name != last.name:
        last.write_bytes(last.read_bytes()[:-100])
    failing.add((operation, str(tmp_path / name)))
    with pytest.raises(OSError, match="Input/output error"):
        resume()


def test_a_job_whose_last_save_is_refused_trains_to_its_end_and_exits_with_1(spawn, tmp_path):
    log = run(spawn, tmp_path, stock_job.__file__, code=1, set="swa", is_full=[88, 1000])
    assert "the job's last checkpoint, of step 96, was not written" in log
    assert written(tmp_path, "end-0") == written(tmp_path, "end-1")
    assert step_in(tmp_path / "saved/recent/last.ckpt") == 85


METRICS = """
class Noisy(Net):
    def validation_step(self, batch):
        if group == 0 and self.current_epoch == 1 and is_first_time():
            os.kill(os.getpid(), signal.SIGKILL)
        self.log("val_loss", 100.0 - 10 * self.current_epoch + group)
    def on_train_epoch_end(self):
        self.log("late", 20.0 + group)

ModelCheckpoint = pl.callbacks.ModelCheckpoint
saves = [
    ModelCheckpoint("saved", "{val_loss:.0f}-{late:.0f}", monitor="val_loss", save_on_train_epoch_end=True),
    ModelCheckpoint("saved", "{loss:.0f}", every_n_train_steps=3),
]
seen = []
watch = pl.callbacks.LambdaCallback(
    on_validation_end=lambda trainer, _: seen.append(trainer.callback_metrics["val_loss"].item())
)
if group == 0 and Path("happened").exists():
    sys.exit()  # the others have made the last step
fit(Noisy(), watch, *saves, min_replicas=3, num_sanity_val_steps=0)
write_end(best=[it.best_model_path for it in saves], seen=seen)
"""


def test_all_groups_act_on_the_first_groups_metrics_also_if_that_dies_in_a_validation(
    spawn, tmp_path
):
    run(spawn, tmp_path, script(tmp_path, GROUPS + METRICS), groups=3)
    best = ["/saved/val_loss=91-late=21.ckpt", "/saved/loss=10.ckpt"]
    for group in (1, 2):
        assert written(tmp_path, f"end-{group}") == {"best": best, "seen": [100, 91]}
    assert {f"/saved/{it.name}" for it in (tmp_path / "saved").iterdir()} == set(best)


EXCEPTION = """
class Fails(Net):
    def on_train_batch_end(self, *_):
        if group == VICTIM and self.global_step == 5 and is_first_time():
            raise RuntimeError("CUDA error: an illegal memory access was encountered")

trainer = fit(Fails(), pl.callbacks.ModelCheckpoint("saved", save_on_exception=True, save_last=True))
write_end(step=trainer.global_step)
"""


@pytest.mark.parametrize("victim", [0, 1], ids=["main", "other"])
def test_with_save_on_exception_one_groups_error_stops_no_other(spawn, tmp_path, victim):
    if not hasattr(ModelCheckpoint(), "save_on_exception"):
        pytest.skip("this Lightning has no save_on_exception")
    log = run(spawn, tmp_path, script(tmp_path, f"VICTIM = {victim}{GROUPS}{EXCEPTION}"))
    assert "did not answer" not in log
    assert deaths_in(log) == 1, log
    assert written(tmp_path, "end-0") == written(tmp_path, "end-1") == {"step": 24}
    assert (tmp_path / "saved/epoch=0-step=5.ckpt").exists() == (victim == 0)


CLI = """
from importlib import import_module

class Dies(Net):
    def train_dataloader(self):
        return data
    def setup(self, stage):
        if self.trainer.is_global_zero:
            with open("setups", "a") as file:
                file.write(f"{group}\\n")
    def on_train_batch_end(self, *_):
        if group == 0 and self.global_step == 5 and is_first_time():
            os.kill(os.getpid(), signal.SIGKILL)

strategy = {"class_path": "everstep.integrations.lightning.EverstepStrategy", "dict_kwargs": {"min_replicas": 2}}
arguments = ["fit", "--trainer.max_epochs=2", f"--trainer.strategy={json.dumps(strategy)}"]
arguments += json.loads(sys.argv[2])["arguments"]
del sys.argv[1:]
import_module(f"{pl.__name__}.cli").LightningCLI(Dies, args=arguments)
"""


def test_rank_0_of_a_new_job_sets_up_and_writes_the_config_and_a_rejoining_one_does_not(
    spawn, tmp_path
):
    pytest.importorskip("jsonargparse")
    run(spawn, tmp_path, script(tmp_path, GROUPS + CLI), arguments=[])
    assert (tmp_path / "setups").read_text() == "0\n"
    (version,) = (tmp_path / "lightning_logs").iterdir()
    assert "max_epochs: 2" in (version / "config.yaml").read_text()
    assert len([*version.glob("checkpoints/*.ckpt")]) == 1


def test_the_config_of_an_earlier_start_stays_and_stops_nothing(spawn, tmp_path):
    pytest.importorskip("jsonargparse")
    (tmp_path / "happened").touch()
    (tmp_path / "config.yaml").write_text("earlier")
    log = run(spawn, tmp_path, script(tmp_path, GROUPS + CLI), arguments=["--trainer.logger=false"])
    assert " died" not in log
    assert (tmp_path / "config.yaml").read_text() == "earlier"


HOOKS = """
import argparse

class Keeps(Net):
    def __init__(self):
        super().__init__()
        self.save_hyperparameters({"folder": Path("data")})
        self.epochs_ended = 0
    def on_train_epoch_end(self):
        self.epochs_ended += 1
    def on_save_checkpoint(self, checkpoint):
        checkpoint.update(epochs_ended=self.epochs_ended, options=argparse.Namespace())
    def on_load_checkpoint(self, checkpoint):
        assert checkpoint["options"] == argparse.Namespace()
        self.epochs_ended = checkpoint["epochs_ended"]
    def on_train_batch_end(self, *_):
        if group == 1 and self.global_step == 15 and is_first_time():
            os.kill(os.getpid(), signal.SIGKILL)

write_end(epochs=fit(Keeps(), logger=False).lightning_module.epochs_ended)
"""


def test_an_entry_that_cannot_travel_is_named_and_the_others_arrive(spawn, tmp_path):
    log = run(spawn, tmp_path, script(tmp_path, GROUPS + HOOKS))
    assert log.count("a rejoining group keeps its own") == 1
    assert "keeps its own options: options is a Namespace" in log
    assert written(tmp_path, "end-0") == written(tmp_path, "end-1") == {"epochs": 2}


ORDER = """
class Counts(pl.Callback):
    count = 0
    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 2:
            self.count = 7
    def state_dict(self):
        return {"count": self.count}
    def load_state_dict(self, state):
        self.count = state["count"]

class Defers(Counts):
    loaded = 0
    def load_state_dict(self, state):
        self.loaded = state["count"]
    def apply(self, *_):
        self.count = self.loaded

class AtFitStart(Defers):
    on_fit_start = Defers.apply

class AtTrainStart(Defers):
    on_train_start = Defers.apply

class Dies(Net):
    def on_fit_start(self): ...
    def on_load_checkpoint(self, checkpoint): ...
    def on_train_batch_end(self, *_):
        if group == 1 and self.global_step == 5 and is_first_time():
            os.kill(os.getpid(), signal.SIGKILL)

right = Counts(), AtTrainStart()
stateless = pl.callbacks.LambdaCallback(on_fit_start=lambda *_: None)
fit(Dies(), *right, AtFitStart(), stateless, pl.callbacks.Timer(), logger=False)
write_end(counts=[it.count for it in right])
"""


def test_what_may_apply_its_state_in_on_fit_start_is_named_at_the_start_and_at_a_rejoin(
    spawn, tmp_path
):
    log = run(spawn, tmp_path, script(tmp_path, GROUPS + ORDER))
    named = re.findall(r"(\w+): a rejoining group calls (\w+)\(\) after on_fit_start", log)
    assert named == [("AtFitStart", "load_state_dict"), ("Dies", "on_load_checkpoint")] * 2
    assert written(tmp_path, "end-0") == written(tmp_path, "end-1") == {"counts": [7, 7]}


CATCHES_UP = """
class Late(pl.Callback):
    has_begun = False
    def state_dict(self):
        # A group that catches up loads a state again only if its tensors differ.
        return {"group": torch.tensor(group)}
    def load_state_dict(self, state):
        if self.has_begun:
            Path("loaded").touch()
    def on_train_start(self, *_):
        self.has_begun = True
    def on_train_batch_end(self, trainer, *_):
        if group == 1 and trainer.global_step >= 5 and is_first_time():
            os.kill(os.getpid(), signal.SIGKILL)
    def on_train_epoch_end(self, trainer, _):
        trainer.should_stop = trainer.strategy.broadcast(Path("loaded").exists())

trainer = pl.Trainer(
    strategy=EverstepStrategy(join="run_along"), callbacks=[Late()], max_epochs=-1,
    logger=False, enable_progress_bar=False, enable_checkpointing=False,
)
trainer.fit(Net(), data)
"""


def test_a_group_that_catches_up_names_what_loads_after_on_train_start(spawn, tmp_path):
    log = run(spawn, tmp_path, script(tmp_path, GROUPS + CATCHES_UP))
    assert "Late: a rejoining group calls load_state_dict() after on_train_start()" in log


BATCHNORM = """
module = Net()
module.net.insert(1, torch.nn.BatchNorm1d(4))
data = torch.utils.data.DataLoader(torch.randn(24, 4), batch_size=4)
write_end(step=fit(module, sync_batchnorm=True).global_step)
"""


def test_sync_batchnorm_trains_with_one_warning(spawn, tmp_path):
    log = run(spawn, tmp_path, script(tmp_path, GROUPS + BATCHNORM))
    assert log.count("sync_batchnorm=True computes its statistics within each replica group") == 1
    assert written(tmp_path, "end-0") == written(tmp_path, "end-1") == {"step": 6}
