"""The script of `everstep demo`: three replica groups train a GPT, one is killed and comes back.

It runs as an ordinary job:

    everstep run --replica-groups 3 --max-restarts 1 -m everstep.demo FILE [--json] [--seed N]

The group that is killed writes the time of the kill into FILE, so that all groups can measure from
that moment. The killed group deletes the file when it is back.
"""

import argparse
import dataclasses
import json
import os
import random
import signal
import sys
import sysconfig
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

import torch
import xxhash
from torch import nn
from torch.utils.data import DataLoader, Dataset

import everstep as es
from everstep.demo.summary import Seen, as_the_lighthouse_saw_it
from everstep.exit_codes import ExitCode

BATCH_SIZE = 8
LEARNING_RATE = 2e-3
CONTEXT = 64
TEXT_BYTES = 2 << 20
# The kill comes this late so that a spare interpreter has had time to import torch for the restart.
STEPS_BEFORE_KILL = 120
# The number of steps that the demo runs after the killed group is back.
STEPS_TOGETHER = 40
# The interval, in steps, at which the loss is printed.
STEPS_A_LINE = 20
YOUR_OWN = """
Now your own script, unchanged (`everstep help run` says more):
  everstep run --nproc-per-node 2 train.py"""
STARTED_AT = time.monotonic()


class GPT(nn.Module):
    """A small GPT. It maps bytes of shape (batch, length) to logits (batch, length, 256)."""

    def __init__(self, context: int = CONTEXT, layers: int = 2, width: int = 96) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, width)
        self.position = nn.Embedding(context, width)
        block = nn.TransformerEncoderLayer(
            width, 4, 4 * width, dropout=0.0, activation="gelu", batch_first=True, norm_first=True
        )
        self.blocks = nn.TransformerEncoder(
            block, layers, nn.LayerNorm(width), enable_nested_tensor=False
        )
        self.head = nn.Linear(width, 256, bias=False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        length = tokens.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length, tokens.device)
        x = self.embed(tokens) + self.position.weight[:length]
        logits: torch.Tensor = self.head(self.blocks(x, mask, is_causal=True))
        return logits


class Windows(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """The standard library's sources, cut into windows of `length` bytes.

    A sample is a window and its targets, which are the same window shifted by one byte.
    """

    def __init__(self, length: int = CONTEXT) -> None:
        files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
        text = bytearray(b"".join(file.read_bytes() for file in files)[:TEXT_BYTES])
        self._bytes = torch.frombuffer(text, dtype=torch.uint8).long()
        self._length = length

    def __len__(self) -> int:
        return (len(self._bytes) - 1) // self._length

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        start = index * self._length
        window = self._bytes[start : start + self._length + 1]
        return window[:-1], window[1:]


def digest_of(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> int:
    """Return a hash of every bit of the parameters and of the optimizer's state."""
    digest = xxhash.xxh3_64()
    tensors = list(model.state_dict().values())
    for state in optimizer.state_dict()["state"].values():
        tensors.extend(state.values())
    for tensor in tensors:
        # This avoids `.numpy()`, since neither torch nor Everstep requires numpy.
        digest.update(bytes(tensor.reshape(-1).view(torch.uint8).tolist()))
    # Drop one bit, so that the hash and its negative fit into a tensor of int64.
    return digest.intdigest() >> 1


def say(text: str, stream: TextIO | None = None) -> None:
    stream = stream or sys.stdout
    stream.write(f"{text}\n")
    stream.flush()


class Training:
    """The GPT, its optimizer and its data, in one replica group."""

    def __init__(self, manager: es.Manager) -> None:
        self.model = es.DistributedDataParallel(manager, GPT())
        adamw = torch.optim.AdamW(self.model.parameters(), lr=LEARNING_RATE)
        self.optimizer = es.Optimizer(manager, adamw)
        dataset = Windows()
        self._sampler = es.DistributedSampler(manager, dataset, batch_size=BATCH_SIZE)
        self._loader = DataLoader(dataset, batch_sampler=self._sampler)

    def steps(self) -> Iterator[tuple[es.StepResult, float]]:
        """Train, and yield the result and the loss of each step."""
        for tokens, targets in self._sampler.batches(self._loader, endless=True):
            self.optimizer.zero_grad()
            logits = self.model(tokens)
            loss = nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
            loss.backward()  # type: ignore[no-untyped-call]
            yield self.optimizer.step(), loss.item()


class Story:
    """Kills group 2 after STEPS_BEFORE_KILL steps, and prints how this group is affected."""

    def __init__(self, group: str, killed_at: Path, seed: int | None, stream: TextIO) -> None:
        self.group = group
        self.seen = Seen()
        self._killed_at = killed_at
        self._seed = seed
        self._stream = stream
        # These are this group's last committed step, and how many groups took part in it.
        self._step = 0
        self._participants = 0
        # The demo ends after this step. It is known once the killed group is back.
        self.last_step = sys.maxsize

    def say(self, text: str) -> None:
        say(text, self._stream)

    def note(self, step: int, participants: int) -> None:
        """Record a committed step. A change in `participants` shows that a group left or joined."""
        before = self._participants
        self._participants = participants
        self._step = step
        if step == STEPS_BEFORE_KILL and self.group == "2":
            # The kill comes at a random moment, so that it may fall into any phase of a step.
            threading.Timer(random.Random(self._seed).uniform(0.0, 0.1), self._die).start()
        if step <= STEPS_BEFORE_KILL or participants == before:
            return
        if participants < before:
            self.seen.survivor_pause_s = self._after_kill_s(time.monotonic())
            pause_ms = self.seen.survivor_pause_s * 1e3
            self.say(f"group {self.group} commits step {step} {pause_ms:.0f} ms after the kill")
            return
        self.last_step = step + STEPS_TOGETHER
        if before == 0:
            # This is the first step of this process, so it belongs to the group that was killed.
            back_s = self._after_kill_s(time.monotonic())
            self.seen.restart_s = self._after_kill_s(STARTED_AT)
            self.seen.rejoin_s = back_s - self.seen.restart_s
            self.say(
                f"group {self.group} is back {back_s * 1e3:.0f} ms after the kill, at step {step}"
            )
            self._killed_at.unlink()

    def _die(self) -> None:
        self.say(f"SIGKILL to group {self.group} after step {self._step}")
        self._killed_at.write_text(str(time.monotonic()))
        os.kill(os.getpid(), signal.SIGKILL)

    def _after_kill_s(self, moment: float) -> float:
        """Return the seconds from the kill to `moment`, a time on the monotonic clock."""
        return moment - float(self._killed_at.read_text())


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("killed_at", type=Path)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    with es.Manager() as manager:
        # A rank's name has the form GROUP/RANK.
        group = manager.rank_name.partition("/")[0]
        story = Story(
            group, arguments.killed_at, arguments.seed, sys.stderr if arguments.json else sys.stdout
        )
        summary = train(manager, story)
        if arguments.json and group == "0":
            say(json.dumps(summary | as_the_lighthouse_saw_it()))
        if not summary["replicas_identical"]:
            sys.exit(ExitCode.DO_NOT_RESTART)


def train(manager: es.Manager, story: Story) -> dict[str, object]:
    """Train until the killed group has been back for a while, and return a summary of the run."""
    training = Training(manager)
    losses: list[float] = []
    for result, loss in training.steps():
        # A returning group counts only once it contributes. Until then it may be left behind in a
        # step, which the others commit all the same.
        if result.ran_along or (result.is_left_out and not losses):
            continue
        # A result is false if its step did not commit.
        if not result:
            story.seen.steps_lost += 1
            story.say(f"group {story.group} has lost step {result.step + 1}: {result.why}")
            continue
        losses.append(loss)
        story.note(result.step, result.participants)
        if story.group == "0" and result.step % STEPS_A_LINE == 1:
            story.say(f"step {result.step}: loss {loss:.2f}, {result.participants} groups")
        if result.step == story.last_step:
            break
    digest = digest_of(training.model, training.optimizer)
    # One reduction yields the smallest digest and the negative of the largest. They add up to 0
    # only if all groups have the same digest.
    extremes = torch.tensor([digest, -digest])
    manager.allreduce(extremes, op="min").wait()
    are_equal = bool(extremes.sum() == 0)
    if story.group == "0" or not are_equal:
        same = "hold the same bits" if are_equal else "DIFFER: this is a bug, please report it"
        story.say(f"After step {story.last_step} all 3 replicas {same}.")
    if story.group == "0" and are_equal:
        story.say(YOUR_OWN)
    return {
        "groups": manager.announced_groups,
        "steps": story.last_step,
        **dataclasses.asdict(story.seen.of_all_groups(manager)),
        "replicas_identical": are_equal,
        "loss_first": round(losses[0], 4),
        "loss_last": round(losses[-1], 4),
    }
