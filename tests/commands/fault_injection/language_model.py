"""The location of the language model that the benchmarks and these tests train."""

from pathlib import Path

ROOT = Path(__file__).parents[3]
LANGUAGE_MODEL = ROOT / "bench/replica_groups/language_model"
