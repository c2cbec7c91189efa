"""`everstep export` and `read(plain_names=True)` give the state that an unwrapped model loads."""

import json
import re
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

import everstep as es
from tests.commands.checkpoints.trainings import Net, flip_byte, read_safetensors, training
from tests.releases import memory_directories, recorded
from tests.releases.memory_directories import unpack
from tests.replica_groups.checkpoints import sharded
from tests.replica_groups.checkpoints.training import Training, make_net
from tests.support.kit.agents import script, start_agent

DEADLINE_S = 240.0
WITH_CHECKPOINTER = [it for it in recorded.RELEASES if it != "0.1.0"]
TWO_RANKS = "--nproc-per-node 2"
DDP_AND_COMPILE = """
    net = Net()
    net.narrow = torch.compile(net.narrow, backend="eager")
    model = torch.compile(nn.parallel.DistributedDataParallel(net), backend="eager")
"""
SAVE_PLAIN = """
    net.narrow = net.narrow._orig_mod
    if RANK == 0:
        torch.save(net.state_dict(), "expected.pt")
"""


def assert_equal(actual, expected):
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=0)


def megabytes_read(output):
    return float(re.search(r"read ([\d.]+) MB", output)[1])


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_each_format_loads_into_the_model_without_its_wrappers(job, everstep, tmp_path):
    job(training(DDP_AND_COMPILE, after=SAVE_PLAIN), options=TWO_RANKS).wait()
    directory, out = tmp_path / "resume", tmp_path / "out"
    expected = torch.load(tmp_path / "expected.pt")

    assert "model of step 3" in everstep("export", directory, out / "model.pt")
    everstep("export", directory, out)
    everstep("export", directory, out / "dcp", "--format=dcp")

    assert sorted(it.name for it in out.iterdir()) == ["dcp", "model.pt", "model.safetensors"]
    from_dcp = Net().state_dict()
    dcp.load(from_dcp, checkpoint_id=out / "dcp")
    read = es.MemoryCheckpointer.read(directory, names=["model"], plain_names=True)["model"]
    from_torch = torch.load(out / "model.pt")
    for state in (from_torch, read_safetensors(out / "model.safetensors"), from_dcp, read):
        assert_equal(state, expected)
    assert from_torch._metadata["module"] == expected._metadata["module"]
    assert all("module." in key for key in es.MemoryCheckpointer.read(directory)["model"])


def test_objects_and_steps_are_chosen_and_only_wrappers_lose_their_names(job, everstep, tmp_path):
    setup = """
    model = nn.ModuleDict({"module": nn.Linear(2, 2)})
    wrapped = nn.parallel.DistributedDataParallel(nn.Linear(2, 2))
    others = {"ema": torch.optim.swa_utils.AveragedModel(wrapped), "losses": [1.5]}
    """
    for steps in (2, 3):
        job(training(setup, steps=steps)).wait()

    def exported(*options):
        output = tmp_path / f"{len(list(tmp_path.glob('*.pt')))}.pt"
        everstep("export", tmp_path / "resume", output, *options)
        return torch.load(output)

    assert list(exported()) == ["module.weight", "module.bias"]
    assert list(exported("--objects=ema")) == ["n_averaged", "module.weight", "module.bias"]
    both = exported("--objects=optimizer,losses", "--step=2")
    assert (both["optimizer"]["state"][0]["step"], both["losses"]) == (2, [1.5])
    flat = tmp_path / "flat.safetensors"
    said = everstep("export", tmp_path / "resume", flat, "--objects=model,optimizer")
    assert "omitted, such as optimizer.param_groups.0.lr" in said
    assert {"model.module.bias", "optimizer.state.1.exp_avg"} < read_safetensors(flat).keys()


@pytest.mark.soak(release=True)
def test_only_one_replica_of_the_model_is_read_and_what_is_read_is_verified(
    job, everstep, tmp_path
):
    setup = """
    from torch.distributed.fsdp import fully_shard
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(nn.Linear(2000, 1000, bias=False), mesh=mesh)
    """
    after = """
    torch.save({"weight": model.weight.full_tensor()}, f"expected{RANK}.pt")
    """
    job(training(setup, after=after), options="--nproc-per-node 4").wait()

    said = everstep("export", tmp_path / "resume", tmp_path / "model.pt")
    assert_equal(torch.load(tmp_path / "model.pt"), torch.load(tmp_path / "expected0.pt"))
    # The checkpoint has two replicas of the weight's 8 MB, and Adam's moments.
    assert 8 <= megabytes_read(said) < 8.5

    (file,) = tmp_path.glob("resume/step-3-*/rank-1*.bin")
    flip_byte(file, at=2_000_000)
    said = everstep("export", tmp_path / "resume", tmp_path / "other.pt", code=90)
    assert f"{file} has a wrong checksum" in said
    assert not (tmp_path / "other.pt").exists()


def test_the_parts_of_torchtitans_model_are_joined_and_another_model_must_be_named(
    job, everstep, tmp_path
):
    source = """
    for names in (["trainer.model.0", "trainer.model.1"], ["teacher", "student"]):
        layers = [torch.nn.ModuleDict({it: torch.nn.Linear(1, 1, bias=False)}) for it in "ab"]
        optimizer = torch.optim.SGD(layers[0].parameters())
        objects = {**dict(zip(names, layers)), "optimizer": optimizer}
        for _ in es.MemoryCheckpointer(objects, name=names[0], directory="resume").steps(1):
            optimizer.step()
    """
    job(source).wait()
    words = ("export", tmp_path / "resume", tmp_path / "model.pt")

    assert "--objects among: teacher, student" in everstep(*words, "--stage=teacher", code=90)
    everstep(*words, "--stage=trainer.model.0")
    assert list(torch.load(tmp_path / "model.pt")) == ["a.weight", "b.weight"]


def test_a_directorys_name_may_have_a_dot(everstep, tmp_path):
    directory = unpack("0.8.0", "ddp", "stopped", tmp_path / "resume")
    for name in ("llama-3.1", "model.best/"):
        everstep("export", directory, f"{tmp_path}/{name}")
        assert (tmp_path / name / "model.safetensors").is_file()


def test_the_keys_of_a_peft_model_are_warned_of(job, everstep, tmp_path):
    setup = """
    model = nn.ModuleDict({"base_model": nn.ModuleDict({"model": nn.Linear(1, 1)})})
    """
    job(training(setup)).wait()
    assert "keys of a PEFT model" in everstep("export", tmp_path / "resume", tmp_path / "out")


WITH_SMALL_FILES = """
import resource, runpy, sys
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[1]),) * 2)
del sys.argv[1:4]
runpy.run_module("everstep.cli", run_name="__main__")
"""


@pytest.mark.soak
def test_an_export_that_finds_no_room_fails_and_leaves_no_file(job, everstep, tmp_path):
    setup = """
    model = nn.Sequential(*(nn.Linear(1000, 1000) for _ in range(8)))
    """
    job(training(setup)).wait()
    words = ("export", tmp_path / "resume", tmp_path / "out/model.pt")

    for limit, remedy in [(10**6, "With --scratch"), (5 * 10**6, "model.pt cannot be written")]:
        assert remedy in everstep(*words, code=90, prefix=["-c", WITH_SMALL_FILES, str(limit)])
        assert not list((tmp_path / "out").iterdir())


@pytest.mark.extra
@pytest.mark.cold
def test_a_model_that_exceeds_the_hosts_memory_is_exported(job, everstep, limited_memory, tmp_path):
    source = """
    from torch.distributed.fsdp import fully_shard
    dist.init_process_group("gloo")
    model = torch.nn.Sequential(*(torch.nn.Linear(4096, 1024, bias=False) for _ in range(64)))
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    for number, layer in enumerate(model):
        layer.weight.data.fill_(number)
    optimizer = torch.optim.SGD(model.parameters())
    memory = es.MemoryCheckpointer({"model": model, "optimizer": optimizer}, directory="resume")
    for _ in memory.steps(1):
        optimizer.step()
    """
    job(source, options=TWO_RANKS).wait()
    # The model has 1 GiB.
    prefix = limited_memory(640)

    for name in ("model.safetensors", "model.pt"):
        everstep("export", tmp_path / "resume", tmp_path / name, prefix=prefix)

    from safetensors.torch import load_file

    for state in (load_file(tmp_path / "model.safetensors"), torch.load(tmp_path / "model.pt")):
        values = [state[f"{number}.weight"].aminmax() for number in range(64)]
        assert values == [(number, number) for number in range(64)]


@pytest.mark.extra
@pytest.mark.parametrize("fsdp", [False, True])
def test_a_trainers_export_loads_with_from_pretrained(job, everstep, tmp_path, fsdp):
    import transformers

    # A progress bar would leave a thread behind.
    transformers.logging.disable_progress_bar()
    source = f"""
    import transformers
    from everstep.integrations.huggingface import checkpoint_in_memory
    from tests.integrations.memory.cpu_sharding import allow_sharding_on_cpus

    sizes = dict(vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1)
    config = transformers.LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True)
    config.save_pretrained(f"export{{RANK}}")
    model = transformers.LlamaForCausalLM(config)
    sharding = {{}}
    if {fsdp}:
        allow_sharding_on_cpus()
        os.environ["FSDP_VERSION"] = "2"
        fsdp_config = dict(version=2, sync_module_states=False)
        sharding = dict(fsdp="full_shard auto_wrap", fsdp_config=fsdp_config)
    arguments = transformers.TrainingArguments(
        "out", max_steps=2, save_strategy="no", report_to=[], use_cpu=True, **sharding
    )
    data = [dict.fromkeys(("input_ids", "labels"), torch.arange(8))] * 32
    trainer = transformers.Trainer(model, arguments, train_dataset=data)
    checkpoint_in_memory(trainer, directory="resume")
    trainer.train()
    state = trainer.model.state_dict()
    whole = {{key: it.full_tensor() if {fsdp} else it for key, it in state.items()}}
    torch.save(whole, f"expected{{RANK}}.pt")
    """
    job(source, options=TWO_RANKS).wait()

    everstep("export", tmp_path / "resume", tmp_path / "export0")

    model, found = transformers.AutoModelForCausalLM.from_pretrained(
        tmp_path / "export0", output_loading_info=True
    )
    assert not any(found.values())
    assert model.lm_head.weight is model.model.embed_tokens.weight
    assert_equal(model.state_dict(), torch.load(tmp_path / "expected0.pt"))


@pytest.mark.parametrize("kind", memory_directories.ENDINGS)
def test_a_directory_of_release_0_8_is_exported(everstep, tmp_path, kind):
    directory = unpack("0.8.0", kind, "stopped", tmp_path / "resume")
    stage = ["--stage=main"] if kind == "stages" else []

    everstep("export", directory, tmp_path / "model.pt", *stage)

    state = {key.removeprefix("net."): it for key, it in torch.load(tmp_path / "model.pt").items()}
    layers = [f"layers.{number}.{name}" for number in (0, 2) for name in ("weight", "bias")]
    assert state.keys() == {"ones", "twos", *layers}
    weights = torch.cat([state[key].flatten() for key in layers]).tolist()
    expected = memory_directories.undisturbed_weights("0.8.0", kind)[6]
    assert weights == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("resume model.pt --objects=ema", "only of ['model', 'optimizer', 'progress', 'sched"),
        ("resume model.pt --step=3", "The nearest steps: 5, 6"),
        ("resume model.onnx", "or pass --format"),
        ("resume taken.pt", "exists already"),
        ("resume model.safetensors --objects=progress", "there are none. Use --format torch"),
        ("resume model.pt --scratch=missing", "is not a directory"),
        ("resume model.pt --import=missing", "--import missing has failed"),
        ("missing model.pt", "there is no directory"),
        ("stages model.pt", "--stage takes: main, warmup"),
    ],
)
def test_bad_input_is_refused_with_a_remedy(everstep, tmp_path, monkeypatch, words, remedy):
    monkeypatch.chdir(tmp_path)
    unpack("0.8.0", "ddp", "stopped", tmp_path / "resume")
    unpack("0.8.0", "stages", "stopped", tmp_path / "stages")
    Path("taken.pt").write_text("mine")

    assert remedy in everstep("export", *words.split(), code=90)

    assert Path("taken.pt").read_text() == "mine"
    assert not [*tmp_path.glob("model*"), *tmp_path.glob("missing")]


# ---- es.Checkpointer


def test_a_checkpointers_model_is_exported_from_its_directory_or_from_a_copy(everstep, tmp_path):
    training = Training(tmp_path / "saved", every_steps=2)
    net = training.run(3, make_net())
    (tmp_path / "saved/step-4").mkdir()

    everstep("export", tmp_path / "saved", tmp_path / "newest.pt")
    everstep("export", tmp_path / "saved", tmp_path / "second.pt", "--step=2")
    (tmp_path / "saved/step-3").rename(tmp_path / "best")
    everstep("export", tmp_path / "best", tmp_path / "copy.safetensors")

    assert_equal(torch.load(tmp_path / "newest.pt"), net.state_dict())
    assert_equal(read_safetensors(tmp_path / "copy.safetensors"), net.state_dict())
    assert torch.equal(torch.load(tmp_path / "second.pt")["0.weight"], dict(training.seen)[2])


def test_a_checkpointers_shards_are_put_together_and_other_differences_refused(
    spawn, everstep, tmp_path
):
    options = ["--replica-groups=1", "--nproc-per-node=2"]
    agent = start_agent(spawn, tmp_path, *options, sharded.__file__, str(tmp_path / "saved"), "3")
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    lines = re.findall(r"\{.*\}", agent.stdout_path.read_text())
    ranks = sorted(map(json.loads, lines), key=lambda it: it["rank"])

    everstep("export", tmp_path / "saved", tmp_path / "model.pt")

    weights = [it.tolist() for it in torch.load(tmp_path / "model.pt").values()]
    halves = zip(*(rank["shards"][::2] for rank in ranks), strict=True)
    assert weights == [first + second for first, second in halves]
    said = everstep("export", tmp_path / "saved", tmp_path / "own.pt", "--objects=own", code=90)
    assert "own.value cannot be put together: ranks have different values" in said


STAGES = """
import os, sys, torch, everstep as es
rank = int(os.environ["RANK"])
stage = torch.nn.ModuleDict({f"layer{rank}": torch.compile(torch.nn.Linear(1, 1, bias=False))})
torch.nn.init.constant_(next(stage.parameters()), rank + 1)
with es.Manager() as manager:
    manager.register("model", stage)
    es.Checkpointer(manager, sys.argv[1])
    for _ in manager.steps(1):
        assert manager.should_commit()
"""


@pytest.mark.soak(release=True)
def test_a_checkpointers_pipeline_stages_make_one_model(spawn, everstep, tmp_path):
    words = ["--replica-groups=1", "--nproc-per-node=2", script(tmp_path, STAGES)]
    agent = start_agent(spawn, tmp_path, *words, str(tmp_path / "saved"))
    assert agent.wait(DEADLINE_S) == 0, agent.output()

    everstep("export", tmp_path / "saved", tmp_path / "model.pt")

    assert torch.load(tmp_path / "model.pt") == {"layer0.weight": 1, "layer1.weight": 2}


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("release", WITH_CHECKPOINTER)
def test_a_checkpointers_directory_of_each_release_is_exported(everstep, tmp_path, release):
    stored = recorded.HERE / release / "stored"

    everstep("export", stored / "checkpointer", tmp_path / "model.pt")

    exported = torch.load(tmp_path / "model.pt")
    expected = {key: torch.zeros_like(it) for key, it in exported.items()}
    dcp.load({"model": expected}, checkpoint_id=max(stored.glob("checkpointer/step-*")))
    assert "0.weight" in exported
    assert_equal(exported, expected)
