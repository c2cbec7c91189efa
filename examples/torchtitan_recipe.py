"""A recipe for torchtitan 0.4 and 0.5: a small Llama learns to write Python, byte by byte, on GPUs. Kill any process.

everstep run --replica-groups auto --nproc-per-node 2 -m torchtitan.train \
    --module everstep.integrations.torchtitan --config examples.torchtitan_recipe.llama
"""

import sysconfig
from dataclasses import dataclass
from pathlib import Path

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, SingleDatasetConfig
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


class Bytes(BaseTokenizer):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    decode = get_vocab_size = None  # nobody asks

    def __init__(self, *_, **__):
        super().__init__()

    def encode(self, text, **_):
        return [256, *text.encode(), 257]


@dataclass
class Library:
    def build(self):
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        return [{"text": file.read_text(errors="replace")} for file in files]


def llama(seq_len=2048):
    config = llama3_debugmodel(seq_len, attn_backend="flex")
    texts = SingleDatasetConfig(source=Library(), processor=TextProcessor.Config())
    config.tokenizer = Bytes.Config()
    config.dataloader.dataset = ConcatThenSplitPackingConfig(dataset=texts)
    config.training.steps = 1000
    config.checkpointer = CheckpointManager.Config()
    return config
