"""A small GPT learns to write Python from a stream of files, byte by byte. Kill any of its processes.

    everstep run --replica-groups auto --nproc-per-node 2 examples/stream.py

Each file is read once, whoever dies. Each step has 8 batches, however many groups there are: the loss falls as it would
have without the death. Without `everstep run` the script trains alone, on the same steps.
"""

import argparse
import sysconfig
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import everstep as es

CONTEXT = 64  # bytes that it sees


class Gpt(nn.Module):
    def __init__(self, width: int = 64, layers: int = 2, heads: int = 4) -> None:
        super().__init__()
        self.bytes = nn.Embedding(256, width)
        self.places = nn.Parameter(torch.zeros(CONTEXT, width))
        layer = nn.TransformerEncoderLayer(
            width, heads, 4 * width, dropout=0.0, batch_first=True, norm_first=True
        )
        self.layers = nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)
        self.head = nn.Linear(width, 256)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        return self.head(self.layers(self.bytes(text) + self.places, mask=mask, is_causal=True))


def open_file(path: Path) -> DataLoader:
    """Its batches: pieces of text, each with the byte that follows."""
    text = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8).long()
    return DataLoader(text.unfold(0, CONTEXT + 1, CONTEXT), batch_size=16)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--files", type=int, default=100, help="of Python's standard library")
    parser.add_argument("--lr", type=float, default=3e-3)
    args = parser.parse_args()
    es.configure_logging()

    library = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    files = [path for path in library if path.stat().st_size > CONTEXT][: args.files]
    torch.manual_seed(0)

    with es.Manager(join="run_along") as manager:
        model = es.DistributedDataParallel(manager, Gpt())
        optimizer = es.Optimizer(manager, torch.optim.AdamW(model.parameters(), lr=args.lr))
        loader = es.ShardedLoader(manager, files, open_file, batches_per_step=8)
        for batches in loader.steps():
            optimizer.zero_grad()
            for text in batches:
                logits = model(text[:, :-1])
                loss = nn.functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())
                loss.backward()
            result = optimizer.step()
            if result.step % 10 == 0:
                print(
                    f"step {result.step} loss {loss.item():.3f} groups {result.participants}",
                    flush=True,
                )


if __name__ == "__main__":
    main()
