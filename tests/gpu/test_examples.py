"""The examples as they stand, on emulated GPUs, through the kill of a worker."""

import json
import os
import signal
from pathlib import Path

import pytest
import torch

from tests.gpu import EMULATED
from tests.gpu.jobs import DEADLINE_S, ROOT
from tests.support import proc
from tests.support.kit.agents import start_agent
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

pytestmark = EMULATED

TWO_GROUPS = ("--replica-groups", "2", "--max-restarts", "3")


def start(spawn: Spawner, folder: Path, example: str, *arguments: str, **environment: str):
    script = str(ROOT / "examples" / example)
    # On a real machine the launcher gives each group a GPU of its own, and hides the others.
    environment["CUDA_VISIBLE_DEVICES"] = "0"
    return start_agent(spawn, folder, *TWO_GROUPS, script, *arguments, as_typed=True, **environment)


def kill_a_worker(agent: Spawned) -> None:
    """Both must be using NCCL, whose emulation has sockets with this name."""
    workers = [
        it.pid
        for it in proc.descendants(agent.pid)
        if f"-u {ROOT}/examples/" in proc.command_line(it.pid)
    ]
    assert len(workers) == 2, agent.output()
    sockets = Path("/proc/net/unix").read_text()
    assert any(f"@fakegpu-{pid}-" in sockets for pid in workers)
    os.kill(workers[0], signal.SIGKILL)


def assert_ends_well_after_one_death(agent: Spawned) -> None:
    assert agent.wait(2 * DEADLINE_S) == 0, agent.output()
    said = agent.stderr_path.read_text()
    assert said.count(" died (") == 1, agent.output()
    assert "Traceback" not in said, agent.output()


def test_the_lightning_example_trains_on_gpus(spawn: Spawner, tmp_path: Path) -> None:
    agent = start(spawn, tmp_path, "lightning_trainer.py", str(tmp_path))
    wait_until(lambda: any(tmp_path.glob("epoch=0-step=*")) or not agent.is_alive(), DEADLINE_S)
    kill_a_worker(agent)
    assert_ends_well_after_one_death(agent)
    saved = torch.load(tmp_path / "last.ckpt", weights_only=True)
    assert saved["global_step"] >= 250
    assert all(tensor.is_cuda for tensor in saved["state_dict"].values())


def save_small_gpt2(folder: Path) -> None:
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import GPT2Config, GPT2LMHeadModel, GPT2Tokenizer
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()  # it would leave a thread behind
    words = ["<|endoftext|>", *sorted(ByteLevel.alphabet())]
    vocabulary = {word: number for number, word in enumerate(words)}
    GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained(folder)
    sizes = {"n_positions": 64, "n_embd": 32, "n_layer": 1, "n_head": 2}
    config = GPT2Config(vocab_size=len(words), bos_token_id=0, eos_token_id=0, **sizes)
    GPT2LMHeadModel(config).save_pretrained(folder)


def test_the_hugging_face_example_trains_on_gpus(
    spawn: Spawner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The real model is too slow here. transformers prefers a folder of that name to a download.
    save_small_gpt2(tmp_path / "distilbert/distilgpt2")
    monkeypatch.chdir(tmp_path)
    text, tuned = tmp_path / "text.txt", tmp_path / "tuned"
    song = "{} green bottles are hanging on the wall, and if one of them should accidentally fall\n"
    text.write_text("".join(map(song.format, range(480))))
    cache = {"HF_DATASETS_CACHE": str(tmp_path / "datasets")}
    agent = start(spawn, tmp_path, "huggingface.py", str(tuned), str(text), **cache)
    agent.expect_line("'loss'", DEADLINE_S)
    kill_a_worker(agent)
    assert_ends_well_after_one_death(agent)
    checkpoint = max(tuned.glob("checkpoint-*"), key=lambda it: int(it.name.split("-")[1]))
    state = json.loads((checkpoint / "trainer_state.json").read_text())
    losses = [entry["loss"] for entry in state["log_history"] if "loss" in entry]
    # The training ends with its schedule, although the absent group has left samples over.
    assert state["global_step"] == 60
    assert losses[-1] < losses[0]
    assert (tuned / "final/model.safetensors").exists()
