"""`everstep demo`: three replica groups train a small GPT, one is killed and comes back. An ordinary job:

    everstep run --replica-groups 3 --max-restarts 1 -m everstep.demo FILE

In FILE stands when the group was killed, for as long as the others need to know it.
"""

import os
import random
import signal
import sys
import sysconfig
import threading
import time
from pathlib import Path

import torch
import xxhash
from torch import nn
from torch.utils.data import DataLoader, Dataset

import everstep as es
from everstep.exit_codes import ExitCode

BATCH_SIZE = 8
LEARNING_RATE = 2e-3
CONTEXT = 64
TEXT_BYTES = 2 << 20
STEPS_BEFORE_KILL = 120  # by then an interpreter that has imported torch stands by
STEPS_TOGETHER = 40
STEPS_A_LINE = 20


class GPT(nn.Module):
    """Bytes in (batch, length), logits out (batch, length, 256)."""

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
    """Every window of `length` bytes of the standard library's sources, and the same shifted by one."""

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
    """Over every bit of the parameters and the optimizer's state."""
    digest = xxhash.xxh3_64()
    states = optimizer.state_dict()["state"].values()
    for tensor in [
        *model.state_dict().values(),
        *(value for state in states for value in state.values()),
    ]:
        # torch works without numpy, and so do we
        digest.update(bytes(tensor.reshape(-1).view(torch.uint8).tolist()))
    return digest.intdigest() >> 1


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


class Story:
    """What a group tells of the kill: `participants` are those of its last step."""

    def __init__(self, group: str, killed_at: Path) -> None:
        self._group = group
        self._killed_at = killed_at
        self._step = self._participants = 0
        self.last_step = sys.maxsize  # known when a group has come back

    def note(self, step: int, participants: int) -> None:
        before, self._participants, self._step = self._participants, participants, step
        if step == STEPS_BEFORE_KILL and self._group == "2":
            # At a random moment, so that it falls into any phase of a step.
            threading.Timer(random.uniform(0.0, 0.1), self._die).start()
        if step <= STEPS_BEFORE_KILL or participants == before:
            return
        if participants < before:
            say(
                f"group {self._group} commits step {step} {self._since_kill_ms():.0f} ms after the kill"
            )
            return
        self.last_step = step + STEPS_TOGETHER
        if before == 0:
            say(
                f"group {self._group} is back {self._since_kill_ms():.0f} ms after the kill, at step {step}"
            )
            self._killed_at.unlink()

    def _die(self) -> None:
        say(f"SIGKILL to group {self._group} after step {self._step}")
        self._killed_at.write_text(str(time.monotonic()))
        os.kill(os.getpid(), signal.SIGKILL)

    def _since_kill_ms(self) -> float:
        return (time.monotonic() - float(self._killed_at.read_text())) * 1e3


def main() -> None:
    torch.set_num_threads(1)
    with es.Manager() as manager:
        group = manager.rank_name.partition("/")[0]
        train(manager, group, Story(group, Path(sys.argv[1])))


def train(manager: es.Manager, group: str, story: Story) -> None:
    dataset = Windows()
    model = es.DistributedDataParallel(manager, GPT())
    optimizer = es.Optimizer(manager, torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE))
    sampler = es.DistributedSampler(manager, dataset, batch_size=BATCH_SIZE)
    loader = DataLoader(dataset, batch_sampler=sampler)
    for tokens, targets in sampler.batches(loader):
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(tokens).flatten(0, 1), targets.flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        result = optimizer.step()
        if not result:
            say(f"group {group} has lost step {result.step + 1}: {result.why}")
            continue
        story.note(result.step, result.participants)
        if group == "0" and result.step % STEPS_A_LINE == 1:
            say(f"step {result.step}: loss {loss.item():.2f}, {result.participants} groups")
        if result.step == story.last_step:
            break
    digest = digest_of(model, optimizer)
    extremes = torch.tensor([digest, -digest])
    manager.allreduce(extremes, op="min").wait()
    are_equal = extremes.sum() == 0
    if group == "0" or not are_equal:
        same = "hold the same bits" if are_equal else "DIFFER: this is a bug, please report it"
        say(f"After step {story.last_step} all 3 replicas {same}.")
    if not are_equal:
        sys.exit(ExitCode.DO_NOT_RESTART)


if __name__ == "__main__":
    main()
