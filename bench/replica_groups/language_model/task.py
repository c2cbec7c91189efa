"""What every job of `make campaign` trains: a language model, on the text of Python's own help.

This file is plain PyTorch. The three scripts beside it share it, and the checker replays their
steps with `Plain`.
"""

import argparse
import pydoc_data.topics
from collections.abc import Sequence

import torch
from torch import nn
from torch.nn import functional as F

# A sample has this many tokens, and each rank takes one sample in a step. With more, three groups on
# two cores would not make a step in 0.3 s.
CONTEXT = 32
BATCH_SIZE = 1
VALIDATION_SAMPLES = 128
# A skipped sample shows only at the end of an epoch, so the rivals' short runs must reach one.
TRAINING_SAMPLES_MAX = 5000
WARM_UP_STEPS = 50
# The width and the number of layers. "small" has 5.1 M parameters, and "tiny" is for tests.
SIZES = {"small": (320, 4), "tiny": (64, 2)}


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", default="small", help="small, tiny, or a name on the hub")
    parser.add_argument("--checkpoints", default="checkpoints")
    parser.add_argument("--save-every", type=int, default=20)
    parser.add_argument("--steps", type=int, default=1_000_000)
    return parser.parse_args(arguments)


class Block(nn.Module):
    """A layer of a transformer.

    It has no biases. That of the keys has a gradient of zero, so Adam would follow its rounding
    errors, which no replay can repeat.
    """

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.attend = nn.Linear(width, 3 * width, bias=False)
        self.project = nn.Linear(width, width, bias=False)
        self.feed = nn.Sequential(
            nn.LayerNorm(width),
            nn.Linear(width, 4 * width, bias=False),
            nn.GELU(),
            nn.Linear(4 * width, width, bias=False),
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        heads = self.attend(self.norm(x)).unflatten(2, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        return x + self.feed(x)


class ByteModel(nn.Module):
    """A GPT whose tokens are bytes."""

    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, width)
        self.position = nn.Parameter(0.02 * torch.randn(CONTEXT, width))
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)), nn.LayerNorm(width))
        self.head = nn.Linear(width, 256, bias=False)
        nn.init.normal_(self.embed.weight, std=0.02)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.head(self.blocks(self.embed(tokens) + self.position))


class HubModel(nn.Module):
    """A pretrained model of the Hugging Face hub. It has no dropout, so that it can be replayed."""

    def __init__(self, name: str) -> None:
        super().__init__()
        from transformers import AutoModelForCausalLM

        self.model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        self.model.eval()
        return self.model(tokens, use_cache=False).logits


def make_model(name: str) -> nn.Module:
    torch.manual_seed(0)
    return ByteModel(*SIZES[name]) if name in SIZES else HubModel(name)


def make_optimizer(
    model: nn.Module,
) -> tuple[torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
    """Return AdamW, and a schedule that warms up and then decays without an end."""

    def factor(step: int) -> float:
        return min((step + 1) / WARM_UP_STEPS, (WARM_UP_STEPS / (step + 1)) ** 0.25)

    rate = 6e-4 if isinstance(model, ByteModel) else 3e-5
    adamw = torch.optim.AdamW(model.parameters(), lr=rate, fused=True)
    return adamw, torch.optim.lr_scheduler.LambdaLR(adamw, factor)


def make_texts(name: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the samples for training and for validation, as rows of tokens."""
    topics = pydoc_data.topics.topics
    # The topics repeat each other's paragraphs, which would leak into the validation.
    paragraphs = (each for topic in sorted(topics) for each in topics[topic].split("\n\n"))
    text = "\n".join(dict.fromkeys(" ".join(paragraph.split()) for paragraph in paragraphs))
    if name in SIZES:
        tokens = list(text.encode())
    else:
        from transformers import AutoTokenizer

        tokens = AutoTokenizer.from_pretrained(name)(text, verbose=False)["input_ids"]
    rows = torch.tensor(tokens).unfold(0, CONTEXT + 1, CONTEXT)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[VALIDATION_SAMPLES:][:TRAINING_SAMPLES_MAX], rows[:VALIDATION_SAMPLES]


def loss_of(model: nn.Module, rows: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


class Plain:
    """The same training in one process, for the checker."""

    def __init__(self, arguments: Sequence[str]) -> None:
        name = parse(arguments).model
        self.model = make_model(name)
        self.optimizer, self.scheduler = make_optimizer(self.model)
        self.training, self.validation = make_texts(name)

    def step(self, batches: list[list[int]]) -> None:
        indices = [index for batch in batches for index in batch]
        self.optimizer.zero_grad()
        loss_of(self.model, self.training[indices]).backward()
        self.optimizer.step()
        self.scheduler.step()

    @torch.no_grad()
    def validate(self) -> float:
        losses = [loss_of(self.model, rows) for rows in self.validation.split(16)]
        return torch.stack(losses).mean().item()
