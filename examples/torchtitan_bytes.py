"""torchtitan through failures: a small Llama learns to write Python, byte by byte, on GPUs. Kill any of its processes.

everstep run --replica-groups auto --nproc-per-node 2 -m torchtitan.train \
    --module everstep.integrations.torchtitan --config examples.torchtitan_bytes.llama
"""

import sysconfig
from dataclasses import dataclass
from pathlib import Path

from datasets import Dataset
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.hf_datasets import DatasetConfig
from torchtitan.hf_datasets.text_datasets import DATASETS
from torchtitan.models.llama3.config_registry import llama3_debugmodel


class Bytes(BaseTokenizer):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    decode = get_vocab_size = None  # nobody asks

    def __init__(self, *_, **__):
        super().__init__()

    def encode(self, text, **_):
        return [256, *text.encode(), 257]


library = [
    {"text": file.read_text(errors="replace")}
    for file in Path(sysconfig.get_path("stdlib")).glob("*.py")
]
DATASETS["library"] = DatasetConfig(
    "", lambda _: Dataset.from_list(library), lambda row: row["text"]
)


def llama():
    config = llama3_debugmodel()
    config.tokenizer, config.dataloader.dataset = Bytes.Config(), "library"
    config.training.steps, config.checkpoint.enable = 1000, True
    return config
