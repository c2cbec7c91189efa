"""An export has every trained value, in files that other libraries load."""

import json
from pathlib import Path

import pytest
import torch

import everstep as es
from everstep.commands.checkpoints import scratch
from tests.commands.checkpoints.trainings import Net, read_safetensors, training, with_adapters
from tests.releases.memory_directories import unpack

TWO_RANKS = "--nproc-per-node 2"
# Each rank has its own half of the weight, as under Megatron's tensor parallelism.
HALVES = """
    torch.manual_seed(RANK)
    model = Transparent(nn.Linear(4, 3, bias=False))
"""
SAVE_OWN = """
    torch.save(model.state_dict(), f"expected{RANK}.pt")
"""


def assert_equal(actual, expected):
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=0)


def test_shards_behind_a_wrapper_are_refused_and_buffers_may_differ(job, everstep, tmp_path):
    others = """
    normed = Transparent(nn.BatchNorm1d(2))
    normed.module.running_mean.fill_(RANK + 1)
    others = {"normed": normed, "average": {"weight": model.module.weight.detach().clone()}}
    """
    job(training(HALVES + others, after=SAVE_OWN), options=TWO_RANKS).wait()
    words = ("export", tmp_path / "resume", tmp_path / "model.pt")

    said = everstep(*words, code=90)
    assert "model.weight cannot be put together" in said
    assert "--rank" in said
    assert "average.weight cannot be put" in everstep(*words, "--objects=average", code=90)

    everstep(*words, "--rank=1")
    assert_equal(torch.load(tmp_path / "model.pt"), torch.load(tmp_path / "expected1.pt"))
    normed = es.MemoryCheckpointer.read(tmp_path / "resume", names=["normed"])["normed"]
    assert normed["running_mean"].tolist() == [1, 1]


def test_an_export_is_cast_and_divided_into_shards(job, everstep, tmp_path):
    setup = """
    model = Net()
    others = {"large": {"scale": torch.tensor([1e6])}}
    """
    job(training(setup, after=SAVE_OWN)).wait()
    words = ("export", tmp_path / "resume", tmp_path / "out")
    expected = Net()
    expected.load_state_dict(torch.load(tmp_path / "expected0.pt"))

    everstep(*words, "--dtype=bfloat16", "--max-shard-size=700KB")

    index = json.loads((tmp_path / "out/model.safetensors.index.json").read_text())
    shards = {it.name: read_safetensors(it) for it in tmp_path.glob("out/*.safetensors")}
    assert sorted(shards) == [f"model-0000{it}-of-00002.safetensors" for it in (1, 2)]
    state = {key: shards[name][key] for key, name in index["weight_map"].items()}
    assert_equal(state, expected.bfloat16().state_dict())
    assert index["metadata"]["total_size"] == sum(it.nbytes for it in state.values())
    # transformers would prefer a single file to the index.
    assert "exists already" in everstep(*words, code=90)
    words = ("export", tmp_path / "resume", tmp_path / "large.pt", "--objects=large")
    assert "scale has values beyond" in everstep(*words, "--dtype=float16", code=90)
    everstep(*words, "--dtype=bfloat16")


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("model.pt --max-shard-size=1GB", "only safetensors"),
        ("model --max-shard-size=0", "a size such as 5GB"),
        ("model --adapter-only", "no LoRA adapter"),
        ("model --rank=9", "--rank 9 must be"),
    ],
)
def test_bad_options_are_refused(everstep, tmp_path, monkeypatch, words, remedy):
    monkeypatch.chdir(tmp_path)
    unpack("0.8.0", "ddp", "stopped", tmp_path / "resume")

    assert remedy in everstep("export", "resume", *words.split(), code=90)

    assert not [it for it in tmp_path.glob("model*/**/*") if it.is_file()]


def test_small_tensors_share_a_few_temporary_files(tmp_path):
    allocate = scratch.Scratch(str(tmp_path)).allocate
    tensors = [allocate(1001).fill_(number % 251) for number in range(20_000)]

    lines = [it for it in Path("/proc/self/maps").read_text().splitlines() if str(tmp_path) in it]
    files = [range(*(int(it, 16) for it in line.split()[0].split("-"))) for line in lines]
    assert len(files) < 30
    for number, tensor in enumerate(tensors):
        assert any(tensor.data_ptr() in file for file in files)
        assert tensor[0] == tensor[-1] == number % 251
        # torch.save() writes a tensor's whole storage.
        assert tensor.untyped_storage().nbytes() == 1001


def test_each_adapter_is_written_beside_the_whole_model(job, everstep, tmp_path):
    setup = """
    model = nn.ModuleDict({"query": with_adapters("default", "other")})
    """
    job(training(setup, after=SAVE_OWN)).wait()
    whole = torch.load(tmp_path / "expected0.pt")

    said = everstep("export", tmp_path / "resume", tmp_path / "out")
    everstep("export", tmp_path / "resume", tmp_path / "small", "--adapter-only")

    assert "PeftModel.from_pretrained" in said
    assert_equal(read_safetensors(tmp_path / "out/model.safetensors"), whole)
    assert not (tmp_path / "small/model.safetensors").exists()
    for name, folder in [("default", "out"), ("other", "out/other"), ("default", "small")]:
        expected = {
            f"base_model.model.query.{it}.weight": whole[f"query.{it}.{name}.weight"]
            for it in ("lora_A", "lora_B")
        }
        assert_equal(read_safetensors(tmp_path / folder / "adapter_model.safetensors"), expected)


def test_an_adapter_alone_is_refused_if_it_would_lack_trained_weights(job, everstep, tmp_path):
    setup = """
    model = nn.Module()
    model.base_model = nn.ModuleDict({"model": nn.ModuleDict({"query": with_adapters("default")})})
    frozen = nn.Linear(1, 1).requires_grad_(False)
    others = {"peft": model, "frozen": frozen, "projector": nn.Linear(1, 1)}
    model = nn.ModuleDict({"language": model, "vision": frozen, "head": nn.Linear(1, 1)})
    """
    source = training(setup).replace(
        "model.parameters()", '[*model.parameters(), *others["projector"].parameters()]'
    )
    job(source).wait()
    words = ("export", tmp_path / "resume", tmp_path / "out")

    assert "model.head.bias was trained" in everstep(*words, "--adapter-only", code=90)
    said = everstep(*words, "--adapter-only", "--objects=peft,projector", code=90)
    assert "projector.bias was trained" in said
    assert not list(tmp_path.glob("out/*"))

    everstep("export", words[1], tmp_path / "small", "--adapter-only", "--objects=peft,frozen")
    assert "model.head.bias was trained" in everstep(*words)
    assert "head.bias" in read_safetensors(tmp_path / "out/model.safetensors")
    assert not list(tmp_path.glob("out/**/adapter_model.safetensors"))


def test_objects_that_refer_to_each_other_are_exported_for_torch(job, everstep, tmp_path):
    setup = """
    class Player:
        def __init__(self):
            self.weights = torch.ones(2)

    model = nn.Linear(1, 1)
    players = [Player() for _ in range(20)]
    for player in players:
        player.rivals = [it for it in players if it is not player]
    others = {"league": {"players": players}}
    """
    job(training(setup)).wait()
    words = ("export", tmp_path / "resume", "--objects=league")

    assert "Use --format torch" in everstep(*words, tmp_path / "out", code=90)
    everstep(*words, tmp_path / "league.pt", "--dtype=bfloat16")

    players = torch.load(tmp_path / "league.pt")["players"]
    assert players[0]["rivals"][0] is players[1]
    assert {it["weights"].dtype for it in players} == {torch.bfloat16}


def test_a_checkpointers_adapter_has_the_biases_that_were_trained(everstep, tmp_path):
    net = torch.nn.ModuleDict({name: with_adapters("default") for name in ("frozen", "biased")})
    net["biased"].base_layer.bias.requires_grad_()
    with es.Manager() as manager:
        es.DistributedDataParallel(manager, net)
        es.Checkpointer(manager, tmp_path / "saved")
        for _ in manager.steps(1):
            assert manager.should_commit()

    everstep("export", tmp_path / "saved", tmp_path / "lora.safetensors", "--adapter-only")

    keys = read_safetensors(tmp_path / "lora.safetensors")
    assert [it for it in keys if "lora_" not in it] == ["base_model.model.biased.base_layer.bias"]


@pytest.mark.extra
def test_peft_and_diffusers_load_the_adapters_and_transformers_the_shards(job, everstep, tmp_path):
    import huggingface_hub
    import peft
    import transformers

    from tests.commands.checkpoints import peft_models

    transformers.logging.disable_progress_bar()
    setup = """
    from tests.commands.checkpoints import peft_models
    others = {name: peft_models.adapted(name) for name in peft_models.CONFIGS}
    others["plain"] = peft_models.base("plain")
    model = nn.ModuleList(others.values())
    """
    after = """
    torch.save({name: peft_models.output(it) for name, it in others.items()}, "expected.pt")
    """
    job(training(setup, after=after).replace('"model": model', '"whole": model')).wait()
    expected = torch.load(tmp_path / "expected.pt")

    for name in peft_models.CONFIGS:
        out = tmp_path / name
        everstep("export", tmp_path / "resume", out, f"--objects={name}")
        peft_models.CONFIGS[name]().save_pretrained(out)
        loaded = peft.PeftModel.from_pretrained(peft_models.base(name), out)
        assert torch.equal(peft_models.output(loaded), expected[name]), name
        assert not torch.equal(peft_models.output(peft_models.base(name)), expected[name])
    unet = peft_models.base("unet")
    unet.load_lora_adapter(tmp_path / "unet/adapter_model.safetensors", prefix="base_model.model")
    assert torch.equal(peft_models.output(unet), expected["unet"])

    out = tmp_path / "plain"
    everstep("export", tmp_path / "resume", out, "--objects=plain", "--max-shard-size=3KB")
    peft_models.base("plain").config.save_pretrained(out)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(out)
    assert torch.equal(peft_models.output(loaded), expected["plain"])
    state = peft_models.base("plain").state_dict()
    split = huggingface_hub.split_torch_state_dict_into_shards(state, max_shard_size="3KB")
    index = json.loads((out / "model.safetensors.index.json").read_text())
    assert index == {"metadata": split.metadata, "weight_map": split.tensor_to_filename}
