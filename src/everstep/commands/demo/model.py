"""The demo's model and data. This imports nothing of Everstep, since bench/rivals/ runs it too."""

import sysconfig
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import Dataset

BATCH_SIZE = 8
LEARNING_RATE = 2e-3
CONTEXT = 64
TEXT_BYTES = 2 << 20


class GPT(nn.Module):
    """A small GPT. It maps bytes of shape (batch, length) to logits (batch, length, 256)."""

    def __init__(self, context: int = CONTEXT, layers: int = 2, width: int = 96) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, width)
        self.position = nn.Embedding(context, width)
        block = nn.TransformerEncoderLayer(
            width,
            nhead=4,
            dim_feedforward=4 * width,
            dropout=0.0,
            activation="gelu",
            batch_first=True,
            norm_first=True,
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
