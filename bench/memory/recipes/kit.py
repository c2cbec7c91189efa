"""What the recipes share. PLAIN=1 runs one without Everstep, and FAULT=NAME:STEP gives it one fault."""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).parents[2]))

import devices

DEVICE = os.environ.get("DEVICE", "cuda")
IS_PLAIN = os.environ.get("PLAIN") == "1"
FAULT, _, FAULT_STEP = os.environ.get("FAULT", "").partition(":")
RANK = int(os.environ.get("RANK", "0"))
RANKS = int(os.environ.get("WORLD_SIZE", "1"))
# A step takes at least this long, so that the saves keep up with the tiny models.
PACE_S = float(os.environ.get("PACE_S", "0.08"))


def setup(*, with_group=True):
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True, warn_only=True)
    devices.take_own(DEVICE, RANK)
    if with_group:
        dist.init_process_group(devices.backend(DEVICE))
    torch.manual_seed(0)


class Plain:
    """Stands for the checkpointer in the run under torchrun."""

    epochs = steps = staticmethod(range)
    enumerate = staticmethod(enumerate)

    def step(self):
        pass


def checkpointer(objects, **options):
    if IS_PLAIN:
        return Plain()
    import everstep as es

    return es.MemoryCheckpointer(objects, **{"every_steps": 10, **options})


def after_step(step):
    """Pace the loop. On the last rank, inject the fault once."""
    if IS_PLAIN:
        return
    time.sleep(PACE_S)
    if str(step) != FAULT_STEP or RANK != RANKS - 1 or Path("faulted").exists():
        return
    Path("faulted").touch()
    time.sleep(1.0)
    if FAULT == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif FAULT == "term":
        os.kill(os.getppid(), signal.SIGTERM)
    elif FAULT == "assert":
        torch.zeros(4, device=DEVICE)[torch.tensor([9], device=DEVICE)]
    elif FAULT == "oom":
        torch.empty(1 << 40, dtype=torch.uint8, device=DEVICE)
    elif FAULT == "hang":
        # These cycles take about five minutes.
        torch.cuda._sleep(6 * 10**11)


def finish(*modules, extra=""):
    """Write a digest of this rank's weights and of `extra`, with its peak of GPU memory."""
    peak_mib = torch.cuda.max_memory_allocated() >> 20 if DEVICE == "cuda" else 0
    digest = hashlib.sha256(repr(extra).encode())
    for module in modules:
        for tensor in module.state_dict().values():
            local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
            digest.update(local.detach().cpu().flatten().contiguous().view(torch.uint8).numpy())
    Path(f"result-{RANK}").write_text(f"{digest.hexdigest()} {peak_mib}")
    if dist.is_initialized():
        dist.destroy_process_group()


class Block(nn.Module):
    def __init__(self, width, dropout):
        super().__init__()
        self.norm1 = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)
        self.norm2 = nn.LayerNorm(width)
        self.up = nn.Linear(width, 4 * width)
        self.down = nn.Linear(4 * width, width)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x):
        q, k, v = self.qkv(self.norm1(x)).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.dropout(self.down(nn.functional.gelu(self.up(self.norm2(x)))))


class GPT(nn.Module):
    """Returns the loss for a batch of tokens."""

    def __init__(self, width=128, layers=2, vocabulary=512, dropout=0.1):
        super().__init__()
        self.embed = nn.Embedding(vocabulary, width)
        self.blocks = nn.Sequential(*(Block(width, dropout) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary, bias=False)

    def forward(self, tokens):
        logits = self.head(self.norm(self.blocks(self.embed(tokens[:, :-1]))))
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def token_loader(batches=30, batch_size=8, **options):
    generator = torch.Generator().manual_seed(1)
    rows = torch.randint(512, (batches * batch_size * RANKS, 33), generator=generator)
    sampler = torch.utils.data.DistributedSampler(rows, RANKS, RANK)
    if options.get("num_workers"):
        # The recipes have no main guard, so a worker must not import one again.
        options["multiprocessing_context"] = "fork"
    return torch.utils.data.DataLoader(rows, batch_size, sampler=sampler, **options), sampler
